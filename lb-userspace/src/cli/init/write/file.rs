//! Writes the configuration for a cluster.

use std::fmt;
use std::net::IpAddr;

use lb_config::Route;
use lb_config::text::printable;
use lb_config::toml_text::format_value;
use toml::Value;

use crate::cli::init::ask::Reach;
use crate::cli::init::keys::{check_keys, login_keys};
use crate::cli::init::peers::{KEY_FILE, PeerLayout};
use crate::cli::init::plan::{Offers, Plan, PoolPlan, RolePlan};
use crate::cli::init::target::Reads;

impl fmt::Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let title = &self.pool.system.title;
        writeln!(out, "# {title}. `lb check --print` shows all settings.\n")?;
        if !self.has_hook {
            writeln!(
                out,
                "# lb runs as a proxy, without eBPF and without privileges."
            )?;
            writeln!(out, "hook = \"none\"\n")?;
        }
        writeln!(
            out,
            "# The host's firewall must allow the clients.\nfirewall = \"obey\"\n"
        )?;
        if let Some(peers) = &self.peers {
            write_peers(out, peers)?;
        }
        write_pool(out, &self.pool)?;
        write_offers(out, &self.pool.offers)?;
        write_role(out, &self.pool.role)?;
        write_services(out, self)
    }
}

fn write_peers(out: &mut fmt::Formatter<'_>, peers: &PeerLayout) -> fmt::Result {
    let balancers = peers.balancers.iter().map(|own| own.to_string().into());
    let balancers = format_value(&Value::Array(balancers.collect()));
    writeln!(
        out,
        "# keepalived moves the VIP: `lb init --keepalived` prints its configuration.\n\
         vips = \"external\"\n\n\
         # All balancers have this file and the same key.\n\
         [peers]\n\
         balancers = {balancers}\n\
         key_file = \"{KEY_FILE}\""
    )?;
    if peers.shares_hosts && !peers.is_vip_apart {
        writeln!(
            out,
            "# The servers must allow the VIP as a client. With the next key, they see the client's own address.\n\
             # It needs hosts on one link that may send from foreign addresses, and no stateful firewall between\n\
             # them, such as that of a hypervisor or a cloud.\n\
             # delivery = \"direct\""
        )?;
    }
    writeln!(out)
}

fn write_pool(out: &mut fmt::Formatter<'_>, pool: &PoolPlan) -> fmt::Result {
    let (system, access) = (pool.system, &pool.access);
    let servers = pool
        .servers
        .iter()
        .map(|server| server.to_value(system, access));
    let servers = format_value(&Value::Array(servers.collect()));
    let name = &system.name;
    writeln!(out, "[pool.db]\nsystem = \"{name}\"\nserver = {servers}")?;
    let (mut login_key, mut login) = ("login", login_keys(system, access));
    if pool.has_session_login {
        login_key = "sessions.login";
        if access.has_secret() {
            login.insert("allow_cleartext".to_owned(), false.into());
        }
    }
    if !login.is_empty() {
        writeln!(out, "{login_key} = {}", format_value(&login.into()))?;
    }
    write_check(out, pool)?;
    if let Some(discover) = &pool.discover {
        writeln!(out, "discover = {}", format_value(discover))?;
    }
    if let Some(name) = &pool.cluster_name {
        writeln!(
            out,
            "# This refuses the servers of other clusters. Turn it on, unless a second site with another\n\
                 # name must be able to take over.\n# identity.expect = {}",
            format_value(&name.as_str().into())
        )?;
    }
    Ok(())
}

fn write_check(out: &mut fmt::Formatter<'_>, pool: &PoolPlan) -> fmt::Result {
    let check = check_keys(pool.system, pool.tls, &pool.access);
    if check.is_empty() && pool.role.last_resort.is_none() {
        return Ok(());
    }
    if !pool.system.is_generic() {
        return writeln!(out, "check = {}", format_value(&check.into()));
    }
    // TOML allows no further key for an inline table, such as the `check.path` that is offered.
    for (key, value) in &check {
        writeln!(out, "check.{key} = {}", format_value(value))?;
    }
    if let Some(condition) = pool.role.last_resort.clone() {
        writeln!(out, "# In an election, reads go on at these nodes.")?;
        writeln!(
            out,
            "check.last_resort = {}",
            format_value(&condition.into())
        )?;
    }
    Ok(())
}

fn write_offers(out: &mut fmt::Formatter<'_>, offers: &Offers) -> fmt::Result {
    if let Some(path) = offers.readiness_path {
        writeln!(
            out,
            "# All nodes pass {path}. With the next key, a node gets no clients while it fails that path, for\n\
             # example after a restart. If the path needs a quorum, reads then stop in each election.\n\
             # check.path = \"{path}\""
        )?;
    }
    if let Some(place) = &offers.cluster_id {
        writeln!(
            out,
            "# All nodes have the same value here. If it is the ID of their cluster, turn the next key on: a\n\
             # node that has started a cluster of its own then gets no clients.\n\
             # identity.cluster = {}",
            format_value(place)
        )?;
    }
    Ok(())
}

fn write_role(out: &mut fmt::Formatter<'_>, role: &RolePlan) -> fmt::Result {
    if role.keys.is_empty() {
        return Ok(());
    }
    writeln!(out)?;
    for line in &role.comment {
        writeln!(out, "# {}", printable(line))?;
    }
    writeln!(out, "[pool.db.role]")?;
    for (key, value) in &role.keys {
        writeln!(out, "{key} = {}", format_value(value))?;
    }
    Ok(())
}

fn write_services(out: &mut fmt::Formatter<'_>, plan: &Plan) -> fmt::Result {
    let write_port = plan.write_port;
    let read_port = write_port + 1;
    let any = if plan.network.is_ipv6 { "[::]" } else { "*" };
    let vip = plan.peers.as_ref().map(|peers| match peers.vip {
        IpAddr::V4(vip) => vip.to_string(),
        IpAddr::V6(vip) => format!("[{vip}]"),
    });
    let (host, comment) = match (&vip, plan.network.reach) {
            (Some(vip), _) => (
                vip.as_str(),
                "# To restrict the clients of a service, add allow = [\"NETWORK/LENGTH\"].".to_owned(),
            ),
            // Such servers often trust their clients, and the proxy would be one of them.
            (_, Reach::Loopback) => (
                "127.0.0.1",
                "# Only programs on this host can connect, as to the servers. * in place of 127.0.0.1\n\
                 # admits other hosts, too: the servers then treat them as local clients."
                    .to_owned(),
            ),
            _ => (any, format!("# {any} stands for all addresses of this host.")),
        };
    let route = match plan.pool.system.init.forwards_writes {
        true => Route::LeaderFirst,
        false => Route::Leader,
    };
    let path = match plan.network.reach {
        Reach::Ethernet if plan.peers.as_ref().is_some_and(|peers| peers.is_vip_apart) => {
            "# The servers are in another network than the VIP, and may have no route to it. The proxy's\n\
                 # connections end when the VIP moves. To keep them, remove this key. Without such a route, or with\n\
                 # a stateful firewall on it, also set snat.address to a free address in the servers' network,\n\
                 # and name the NICs of both networks in `interface`.\n\
                 mode = \"proxy\"\n"
        }
        Reach::Ethernet => {
            "# Clients on this host also wait or get another server if theirs fails. That costs about 60 µs\n\
                 # per request, as with HAProxy, and their connections end if the agent crashes.\n\
                 local_clients = \"proxy\"\n"
        }
        Reach::Proxy | Reach::Loopback => "mode = \"proxy\"\n",
    };
    let (read_route, read_comment) = describe_reads(&plan.pool);
    write!(
        out,
        "\n{comment}\n\
             [service.write]\n\
             listen = \"{host}:{write_port}\"\n\
             pool = \"db\"\n\
             route = \"{route}\"\n\
             {path}\n\
             {read_comment}\n\
             [service.read]\n\
             listen = \"{host}:{read_port}\"\n\
             pool = \"db\"\n\
             route = \"{read_route}\"\n\
             {path}"
    )
}

/// Returns the route of the read service, and the comment above it.
fn describe_reads(pool: &PoolPlan) -> (Route, String) {
    if pool.access.reads == Some(Reads::Leader) {
        let comment = "# Only the leader. route = \"replicas-first\" spreads the reads, which can then be stale.";
        return (Route::Leader, comment.to_owned());
    }
    let mut comment = "# The replicas, or the leader if no replica is UP.".to_owned();
    if pool.system.is_generic() {
        comment += "\n# Their data can be stale. If that harms a client, or if followers refuse reads, write route = \"leader\".";
    }
    if pool.role.hides_cut_off {
        comment += "\n# Nothing shows that a follower is cut off from its leader, so it would go on serving old data.\n\
                    # To prevent that, let only current followers answer GET /replica with 200, and run `lb init` again.";
    }
    (Route::ReplicasFirst, comment)
}

#[cfg(test)]
mod tests {
    use lb_config::{Config, Delivery, Endpoint, LocalPath, System};

    use super::*;
    use crate::cli::init::ask::{Network, WRITE_PORT};
    use crate::cli::init::server_line::ServerLine;
    use crate::cli::init::target::AccessOptions;

    #[test]
    fn direct_delivery_is_only_a_comment_for_balancers_on_the_hosts_of_servers() {
        for (shares_hosts, delivery) in [(true, Delivery::Direct), (false, Delivery::Nat)] {
            let server = Endpoint::parse("[fd00::11]:5432", None).unwrap();
            let balancers = ["fd00::11", "fd00::12"].map(|own| own.parse().unwrap());
            let text = Plan {
                pool: PoolPlan {
                    has_session_login: false,
                    system: System::find("patroni").unwrap(),
                    servers: vec![ServerLine::at(server)],
                    tls: None,
                    access: AccessOptions::default(),
                    discover: None,
                    cluster_name: None,
                    role: RolePlan::default(),
                    offers: Offers::default(),
                },
                network: Network {
                    reach: Reach::Ethernet,
                    is_ipv6: true,
                    source: None,
                    free_port: WRITE_PORT,
                },
                has_hook: true,
                write_port: WRITE_PORT,
                peers: Some(PeerLayout {
                    is_vip_apart: false,
                    vip: "fd00::100".parse().unwrap(),
                    balancers: balancers.to_vec(),
                    shares_hosts,
                }),
            };
            let config = Config::parse(&text.to_string()).unwrap();
            let peers = config.peers.unwrap();
            assert_eq!(
                (&peers.balancers[..], peers.delivery),
                (&balancers[..], Delivery::Nat)
            );
            let uncommented = text.to_string().replace("# delivery", "delivery");
            let peers = Config::parse(&uncommented).unwrap().peers.unwrap();
            assert_eq!(peers.delivery, delivery);
            for (name, listen) in [("write", "[fd00::100]:5000"), ("read", "[fd00::100]:5001")] {
                let service = &config.services[name];
                assert_eq!(service.listen.to_string(), listen);
                assert_eq!(service.local_clients, LocalPath::Proxy);
            }
        }
    }
}
