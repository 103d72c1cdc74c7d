//! Lists of members that clusters report. They add to the servers of the configuration file.
//!
//! The lists are saved, so that the next agent knows the servers in the
//! kernel's tables even before the clusters report them again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use lb_config::{Config, Member, Origin, Pool, PoolName};
use serde::{Deserialize, Serialize};

/// A list that a cluster reported.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct MemberList {
    members: Vec<Member>,
    /// The pool's server addresses in the configuration file at the time of the report.
    file: BTreeSet<SocketAddr>,
    /// The servers as the file has them, which only an operator changes. Release 0.2.0 lacks this.
    #[serde(default)]
    written: Option<BTreeSet<String>>,
}

type Lists = BTreeMap<PoolName, MemberList>;

/// The member lists of all pools with `discover`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MemberCache {
    lists: Lists,
    /// The last lists that could not be applied. They are not tried again.
    #[serde(skip)]
    rejected: BTreeMap<PoolName, Vec<Member>>,
}

impl MemberCache {
    /// Returns the configuration `file` with the reported members. Its own servers stay, because they
    /// may return, and may be the only way to the cluster then.
    #[must_use]
    pub fn apply_to(&self, file: &Config) -> Config {
        let mut config = file.clone();
        for pool in config.pools.values_mut().filter(|pool| has_members(pool)) {
            let Some(list) = self.lists.get(&pool.name) else {
                continue;
            };
            let is_full = has_full_list(pool);
            let mut discovered = pool.servers_for_members(&list.members);
            // Without a full list, nothing would remove a server that has left the file or DNS.
            discovered.retain(|server| {
                server.origin == Origin::Discovered
                    && (is_full || !list.file.contains(&server.address))
            });
            for server in &mut pool.servers {
                let is_listed = list
                    .members
                    .iter()
                    .any(|member| member.address == server.address);
                if !is_listed && list.file.contains(&server.address) && is_full {
                    server.origin = Origin::Unlisted;
                }
                // A new host that has taken over the name of a server keeps it.
                match discovered
                    .iter_mut()
                    .find(|other| other.name == server.name)
                {
                    Some(_) if server.origin == Origin::Unlisted => {
                        server.name = Member::name_for(server.address)
                    }
                    Some(other) => other.name = Member::name_for(other.address),
                    None => {}
                }
            }
            pool.servers.extend(discovered);
        }
        config
    }

    /// Returns true if this list is already used or was rejected. For the comparison with the list
    /// in use, names and order do not matter.
    pub fn is_known(&self, file: &Config, pool: &PoolName, members: &[Member]) -> bool {
        let is_applied = self.lists.get(pool).is_some_and(|member_list| {
            member_addresses(&member_list.members) == member_addresses(members)
                && file.pools.get(pool).map(server_addresses).as_ref() == Some(&member_list.file)
        });
        is_applied || self.rejected.get(pool).is_some_and(|list| list == members)
    }

    /// Returns the last reported members of a pool.
    pub fn members_of(&self, pool: &PoolName) -> &[Member] {
        self.lists.get(pool).map_or(&[], |list| &list.members)
    }

    /// Remembers that this list could not be applied.
    pub fn reject(&mut self, pool: PoolName, members: Vec<Member>) {
        self.rejected.insert(pool, members);
    }

    /// Sets the members of a pool.
    pub fn set(&mut self, file: &Config, pool: PoolName, members: Vec<Member>) {
        self.rejected.remove(&pool);
        let configured = file.pools.get(&pool);
        let file = configured.map(server_addresses).unwrap_or_default();
        self.lists.insert(
            pool,
            MemberList {
                members,
                file,
                written: configured.map(written_servers),
            },
        );
    }

    /// Forgets the members of a pool.
    pub fn remove(&mut self, pool: &PoolName) {
        self.lists.remove(pool);
    }

    /// Forgets the lists of clusters that a new `file` no longer names.
    pub fn follow_file(&mut self, file: &Config) {
        self.lists.retain(|name, list| {
            let Some(pool) = file.pools.get(name).filter(|pool| has_members(pool)) else {
                return false;
            };
            let (addresses, written) = (server_addresses(pool), written_servers(pool));
            let has_member = |addresses: &BTreeSet<_>| {
                list.members
                    .iter()
                    .any(|member| addresses.contains(&member.address))
            };
            let is_replaced = list.written.as_ref().is_some_and(|old| {
                // A file that was outdated before may only have been tidied up.
                old.is_disjoint(&written) || !old.is_subset(&written) && has_member(&list.file)
            });
            if is_replaced && !has_member(&addresses) {
                return false;
            }
            if list
                .written
                .replace(written.clone())
                .is_some_and(|old| old != written)
            {
                list.members.retain(|member| {
                    has_full_list(pool)
                        || addresses.contains(&member.address)
                        || !list.file.contains(&member.address)
                });
                list.file.retain(|address| addresses.contains(address));
                list.file.extend(
                    list.members
                        .iter()
                        .map(|member| member.address)
                        .filter(|address| addresses.contains(address)),
                );
            }
            true
        });
    }
}

fn has_members(pool: &Pool) -> bool {
    pool.discover.is_some()
        || pool
            .role
            .as_ref()
            .is_some_and(|role| role.sentinel.is_some())
}

/// Returns true if the cluster lists the servers of the file, too.
fn has_full_list(pool: &Pool) -> bool {
    pool.discover
        .as_ref()
        .is_some_and(|discover| discover.regex.is_none())
}

fn written_servers(pool: &Pool) -> BTreeSet<String> {
    let addresses = pool.servers.iter().filter(|server| server.host.is_none());
    let hosts = pool
        .host_servers
        .iter()
        .map(|servers| servers.host.to_string());
    addresses
        .map(|server| server.address.to_string())
        .chain(hosts)
        .collect()
}

fn server_addresses(pool: &Pool) -> BTreeSet<SocketAddr> {
    pool.servers.iter().map(|server| server.address).collect()
}

fn member_addresses(members: &[Member]) -> BTreeSet<(SocketAddr, SocketAddr)> {
    members.iter().map(Member::addresses).collect()
}

#[cfg(test)]
mod tests {
    use lb_config::Server;

    use super::*;
    use crate::tests::fixtures;

    fn save_and_load(cache: &MemberCache) -> MemberCache {
        serde_json::from_str(&serde_json::to_string(cache).unwrap()).unwrap()
    }

    fn members() -> Vec<Member> {
        [1, 4]
            .map(|number| Member {
                name: format!("m{number}").into(),
                address: fixtures::server_address(number),
                check_address: fixtures::server_address(number),
                host: None,
            })
            .into()
    }

    /// Returns a configuration with these servers and `discover`.
    fn file(numbers: &[u8]) -> Config {
        let mut file = fixtures::write_and_read();
        for pool in file.pools.values_mut() {
            pool.discover = Some(fixtures::discover_config());
            let server = |number: u8| Server {
                name: format!("n{number}").into(),
                address: fixtures::server_address(number),
                ..pool.servers[0].clone()
            };
            pool.servers = numbers.iter().map(|&number| server(number)).collect();
        }
        file
    }

    fn server_names(file: &Config, members: &MemberCache) -> Vec<String> {
        let config = members.apply_to(file);
        let servers = config.pools["kv"].servers.iter();
        servers.map(|server| server.name.to_string()).collect()
    }

    fn server_names_of_default_file(members: &MemberCache) -> Vec<String> {
        server_names(&file(&[1, 2, 3]), members)
    }

    /// If all members of the old list are gone, only a server of the new configuration file can
    /// report a new list.
    #[test]
    fn servers_of_a_changed_file_are_added_to_an_old_list() {
        let mut first = MemberCache::default();
        let (before, after) = (file(&[1, 2, 3]), file(&[1, 6]));
        first.set(&before, "kv".into(), members());
        let mut reloaded = save_and_load(&first);
        assert_eq!(server_names(&after, &reloaded), ["n1", "n6", "m4"]);
        assert!(
            !reloaded.is_known(&after, &"kv".into(), &members()),
            "the file has changed"
        );
        reloaded.set(&after, "kv".into(), members());
        assert_eq!(server_names(&after, &reloaded), ["n1", "n6", "m4"]);
        assert!(reloaded.is_known(&after, &"kv".into(), &members()));

        // A member with the same name as a server of the file gets another name.
        let mut members_with_same_name = members();
        members_with_same_name[1].name = "n6".into();
        reloaded.set(&before, "kv".into(), members_with_same_name);
        assert_eq!(
            server_names(&after, &reloaded),
            ["n1", "n6", "10.0.0.14-8081"]
        );
    }

    #[test]
    fn the_list_of_release_0_2_0_is_taken_over() {
        let stored = r#"{"kv": {
            "members": [{"name": "m4", "address": "10.0.0.14:8081", "check_address": "10.0.0.14:10001"}],
            "file": ["10.0.0.11:8081", "10.0.0.12:8081", "10.0.0.13:8081"]
        }}"#;
        let mut cache: MemberCache = serde_json::from_str(stored).unwrap();
        cache.follow_file(&file(&[1, 2, 3]));
        assert_eq!(
            server_names_of_default_file(&cache),
            ["n1", "n2", "n3", "m4"]
        );
        cache.follow_file(&file(&[5]));
        assert_eq!(server_names(&file(&[5]), &cache), ["n5"]);
    }

    #[test]
    fn the_next_agent_loads_the_member_list() {
        let mut first = MemberCache::default();
        assert_eq!(
            server_names_of_default_file(&first),
            ["n1", "n2", "n3"],
            "the servers of the file"
        );
        first.set(&file(&[1, 2, 3]), "kv".into(), members());
        assert!(first.is_known(&file(&[3, 2, 1]), &"kv".into(), &members()));
        assert_eq!(
            server_names_of_default_file(&first),
            ["n1", "n2", "n3", "m4"]
        );
        let reloaded = save_and_load(&first);
        assert_eq!(
            server_names_of_default_file(&reloaded),
            ["n1", "n2", "n3", "m4"]
        );
        let plain = reloaded.apply_to(&fixtures::write_and_read());
        assert_eq!(
            plain,
            fixtures::write_and_read(),
            "the pool has no discover"
        );
    }

    #[test]
    fn a_list_is_new_if_an_address_or_check_address_changed() {
        let mut cache = MemberCache::default();
        let (file, pool) = (file(&[1, 2, 3]), "kv".into());
        cache.set(&file, "kv".into(), members());
        let mut new_members = members();
        new_members.reverse();
        new_members[0].name = "other".into();
        assert!(cache.is_known(&file, &pool, &new_members));
        // A new check address also counts for a member that is in the configuration file.
        for member in 0..2 {
            let mut new_members = members();
            new_members[member].check_address.set_port(10_002);
            assert!(!cache.is_known(&file, &pool, &new_members));
            cache.set(&file, "kv".into(), new_members.clone());
            assert!(cache.is_known(&file, &pool, &new_members));
        }
    }
}
