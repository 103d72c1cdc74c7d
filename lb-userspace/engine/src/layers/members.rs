//! Lists of members that clusters report. They replace the servers of the configuration file.
//!
//! The lists are saved in the run directory, so that the next agent knows the servers in the
//! kernel's tables even before the clusters report them again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use lb_config::{Config, Member, Pool, PoolName, Server};
use serde::{Deserialize, Serialize};

/// A list that a cluster reported.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct MemberList {
    members: Vec<Member>,
    /// The pool's server addresses in the configuration file at the time of the report.
    file: BTreeSet<SocketAddr>,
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
    /// Returns the configuration `file` with its servers replaced by the reported members.
    ///
    /// If the servers in the configuration file have changed since the report, they are used in
    /// addition to the members until the cluster reports again. Otherwise, a cluster in which all
    /// addresses have changed would never be reached.
    #[must_use]
    pub fn apply_to(&self, file: &Config) -> Config {
        let mut config = file.clone();
        for pool in config.pools.values_mut() {
            if let (Some(member_list), true) = (self.lists.get(&pool.name), pool.discover.is_some())
            {
                let mut servers = pool.servers_for_members(&member_list.members);
                if member_list.file != server_addresses(pool) {
                    let differs = |member: &Server, configured: &Server| {
                        member.address != configured.address && member.name != configured.name
                    };
                    servers.retain(|member| {
                        pool.servers
                            .iter()
                            .all(|configured| differs(member, configured))
                    });
                    servers.splice(..0, pool.servers.iter().cloned());
                }
                pool.servers = servers;
            }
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

    /// Remembers that this list could not be applied.
    pub fn reject(&mut self, pool: PoolName, members: Vec<Member>) {
        self.rejected.insert(pool, members);
    }

    /// Sets the members of a pool.
    pub fn set(&mut self, file: &Config, pool: PoolName, members: Vec<Member>) {
        self.rejected.remove(&pool);
        let file = file
            .pools
            .get(&pool)
            .map(server_addresses)
            .unwrap_or_default();
        self.lists.insert(pool, MemberList { members, file });
    }
}

fn server_addresses(pool: &Pool) -> BTreeSet<SocketAddr> {
    pool.servers.iter().map(|server| server.address).collect()
}

fn member_addresses(members: &[Member]) -> BTreeSet<(SocketAddr, SocketAddr)> {
    members.iter().map(Member::addresses).collect()
}

#[cfg(test)]
mod tests {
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
        assert_eq!(server_names(&after, &reloaded), ["n1", "m4"]);
        assert!(reloaded.is_known(&after, &"kv".into(), &members()));

        // A member with the same name as a server of the file is skipped.
        let mut members_with_same_name = members();
        members_with_same_name[1].name = "n6".into();
        reloaded.set(&before, "kv".into(), members_with_same_name);
        assert_eq!(server_names(&after, &reloaded), ["n1", "n6"]);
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
        assert_eq!(server_names_of_default_file(&first), ["n1", "m4"]);
        let reloaded = save_and_load(&first);
        assert_eq!(server_names_of_default_file(&reloaded), ["n1", "m4"]);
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
