//! Finds the changes of the configuration that a running agent cannot apply.

use std::fmt;
use std::net::SocketAddr;

use lb_config::{Config, Hook};

/// Returns an error if an agent with the configuration `old` cannot switch to `new`. `services` is
/// the number of services for which the maps have room.
pub(crate) fn check_change(old: &Config, new: &Config, services: u32) -> Result<(), String> {
    new.check_wildcard_loops()?;
    let mut blocked = BlockedChanges::find(old, new, services);
    // The proxy's tables grow as needed.
    blocked.new_tables.retain(|_| old.hook != Hook::None);
    match blocked.restart.is_empty() && blocked.new_tables.is_empty() {
        true => Ok(()),
        false => Err(blocked.to_string()),
    }
}

/// Changes that cannot be applied while the agent runs.
#[derive(Debug, PartialEq, Eq)]
struct BlockedChanges {
    /// These need a restart of the agent. The data path can stay attached meanwhile.
    restart: Vec<&'static str>,
    /// These need new connection tables, which ends all connections.
    new_tables: Vec<&'static str>,
}

impl BlockedChanges {
    /// Returns the blocked changes between `old` and `new`. `services` is the number of services
    /// for which the maps have room.
    fn find(old: &Config, new: &Config, services: u32) -> Self {
        let is_new_family = |is_of_family: fn(&SocketAddr) -> bool| {
            let is_used = |config: &Config| {
                config
                    .services
                    .values()
                    .any(|service| is_of_family(&service.listen))
            };
            is_used(new) && !is_used(old) && old.hook != Hook::None
        };
        // After an upgrade, the agent may already have more services than `services`.
        let max_services = old.services.len().max(services as usize);
        // With several active balancers, their order assigns the source addresses.
        let fixed_by_peers = |config: &Config| {
            let peers = config.peers.as_ref()?;
            Some(
                (peers.active == lb_config::ActiveBalancers::Both).then(|| peers.balancers.clone()),
            )
        };
        let restart = [
            ("interface", old.interfaces != new.interfaces),
            ("cgroup", old.cgroup != new.cgroup),
            ("hook", old.hook != new.hook),
            (
                "firewall",
                old.obeys_firewall() != new.obeys_firewall() && old.hook != Hook::None,
            ),
            (
                "limits.max_connections",
                old.limits.max_connections != new.limits.max_connections,
            ),
            ("peers", fixed_by_peers(old) != fixed_by_peers(new)),
            ("snat", old.snat != new.snat),
            ("the first IPv4 service", is_new_family(SocketAddr::is_ipv4)),
            ("the first IPv6 service", is_new_family(SocketAddr::is_ipv6)),
        ];
        let table_sizes = |config: &Config| (config.limits.connections, config.limits.half_open);
        let new_tables = [
            ("limits", table_sizes(old) != table_sizes(new)),
            (
                "more services than the BPF maps have room for",
                new.services.len() > max_services,
            ),
        ];
        let changed = |(what, is_changed): (&'static str, bool)| is_changed.then_some(what);
        Self {
            restart: restart.into_iter().filter_map(changed).collect(),
            new_tables: new_tables.into_iter().filter_map(changed).collect(),
        }
    }
}

impl fmt::Display for BlockedChanges {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (restart, new_tables) = (self.restart.join(", "), self.new_tables.join(", "));
        if !restart.is_empty() {
            write!(out, "needs a restart of the agent: {restart}")?;
        }
        if !restart.is_empty() && !new_tables.is_empty() {
            write!(out, "; ")?;
        }
        if !new_tables.is_empty() {
            write!(
                out,
                "needs a stop with SIGTERM and a new start, which ends all connections: \
                 {new_tables}"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::SMALLEST_CONFIG;

    fn config(text: &str) -> Config {
        Config::parse(text).unwrap()
    }

    #[test]
    fn changes_that_need_a_restart_are_listed() {
        let file = format!("interface = \"eth0\"\n{SMALLEST_CONFIG}");
        let old = config(&file);
        let changes_after =
            |from: &str, to: &str| BlockedChanges::find(&old, &config(&file.replace(from, to)), 1);
        let none = || BlockedChanges {
            restart: Vec::new(),
            new_tables: Vec::new(),
        };
        let restart = |what| BlockedChanges {
            restart: vec![what],
            ..none()
        };
        let tables = |what| BlockedChanges {
            new_tables: vec![what],
            ..none()
        };
        assert_eq!(changes_after("n1", "n2"), none());
        assert_eq!(
            changes_after("\"any\"", "\"any\"\nalgorithm = \"random\""),
            none()
        );
        assert_eq!(changes_after("eth0", "eth1"), restart("interface"));
        let hook = "\"eth0\"\nhook = \"tc\"";
        assert_eq!(changes_after("\"eth0\"", hook), restart("hook"));
        let firewall =
            |word| changes_after("\"eth0\"", &format!("\"eth0\"\nfirewall = \"{word}\""));
        assert_eq!(firewall("bypass"), restart("firewall"));
        assert_eq!(firewall("obey"), none());
        let snat = "\"eth0\"\nsnat = { ports = \"2000-3000\" }";
        assert_eq!(changes_after("\"eth0\"", snat), restart("snat"));
        let limits = "\"eth0\"\nlimits = { connections = 1000 }";
        assert_eq!(changes_after("\"eth0\"", limits), tables("limits"));
        let local = "\"any\"\nmode = \"local\"";
        assert_eq!(changes_after("\"any\"", local), none());
        let v6 = "[fd00::1]:80";
        let v6 = file
            .replace("10.0.0.11:80", v6)
            .replace("10.0.0.100:80", "[fd00::100]:80");
        let first = restart("the first IPv6 service");
        assert_eq!(BlockedChanges::find(&old, &config(&v6), 1), first);
        let second =
            "\n[service.second]\nlisten = \"10.0.0.100:81\"\npool = \"p\"\nroute = \"any\"\n";
        let two = config(&(file.clone() + second));
        let many = tables("more services than the BPF maps have room for");
        assert_eq!(BlockedChanges::find(&old, &two, 1), many);
        assert_eq!(BlockedChanges::find(&two, &two, 1), none());
    }

    #[test]
    fn the_error_says_what_each_change_needs() {
        let blocked = BlockedChanges {
            restart: vec!["hook", "snat"],
            new_tables: vec!["limits"],
        };
        assert_eq!(
            blocked.to_string(),
            "needs a restart of the agent: hook, snat; needs a stop with SIGTERM and a new start, \
             which ends all connections: limits"
        );
    }
}
