//! Writes the configuration for a cluster.

use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use lb_config::text::printable;
use lb_config::toml_text::{Writer, to_table};
use lb_config::{
    Delivery, FileKeys, Hook, Mode, PeerKeys, PortTls, Route, ServiceKeys, TlsKeys, Vips,
};
use toml::{Value, toml};

use crate::cli::init::ask::Reach;
use crate::cli::init::keys::{check_keys, login_keys};
use crate::cli::init::peers::{KEY_FILE, PeerLayout};
use crate::cli::init::plan::{Offers, Plan, PoolPlan, RolePlan};
use crate::cli::init::target::{AccessOptions, Reads};

/// The name of the only pool.
const POOL: &str = "db";

impl fmt::Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut file = Writer::default();
        let title = &self.pool.system.title;
        file.comment(&format!("{title}. `lb check --print` shows all settings."));
        file.comment("The host's firewall must allow the clients.");
        if !self.has_hook {
            let hook = FileKeys {
                hook: Some(Hook::None),
                ..FileKeys::default()
            };
            file.paragraph()
                .comment("lb runs as a proxy, without eBPF and without privileges.");
            file.keys(&[], &hook);
        }
        if let Some(peers) = &self.peers {
            write_peers(&mut file, peers);
        }
        write_pool(&mut file, &self.pool);
        write_offers(&mut file, &self.pool.offers);
        write_role(&mut file, &self.pool.role);
        write_services(&mut file, self);
        out.write_str(&file.finish())
    }
}

fn write_peers(file: &mut Writer, peers: &PeerLayout) {
    let vips = FileKeys {
        vips: Some(Vips::External),
        ..FileKeys::default()
    };
    file.paragraph()
        .comment("keepalived moves the VIP: `lb init --keepalived` prints its configuration.");
    file.keys(&[], &vips);
    let group = PeerKeys {
        balancers: Some(peers.balancers.clone()),
        key_file: Some(Path::new(KEY_FILE).into()),
        ..PeerKeys::default()
    };
    file.paragraph()
        .comment("All balancers have this file and the same key.");
    file.sections(&["peers"], &group);
    if peers.shares_hosts && !peers.is_vip_apart {
        let direct = PeerKeys {
            delivery: Some(Delivery::Direct),
            ..PeerKeys::default()
        };
        file.comment(
            "The servers must allow the VIP as a client. With the next key, they see the client's own address.\n\
             It needs hosts on one link that may send from foreign addresses, and no stateful firewall between\n\
             them, such as that of a hypervisor or a cloud.",
        );
        file.offer(&[], &direct);
    }
}

fn write_pool(file: &mut Writer, pool: &PoolPlan) {
    let (system, access) = (pool.system, &pool.access);
    let servers = pool.servers.iter();
    let servers = Vec::from_iter(servers.map(|server| server.to_value(system, access)));
    file.paragraph().heading(&["pool", POOL]);
    file.key(&["system"], system.name.as_str());
    file.key(&["server"], servers);
    let login = login_keys(access);
    if !login.is_empty() {
        match pool.has_session_login {
            true => file.key(&["sessions", "login"], login),
            false => file.key(&["login"], login),
        };
    }
    write_check(file, pool);
    if let Some(discover) = &pool.discover {
        file.key(&["discover"], discover.clone());
    }
    if let Some(place) = pool.cluster_id.clone() {
        file.comment(match place.is_bool() {
            true => {
                "The field cluster_id differs from node to node, so it does not name the cluster."
            }
            false => {
                "All nodes have the same value here. A node with another value gets no clients."
            }
        });
        file.key(&["identity", "cluster"], place);
    }
    if let Some(name) = pool.cluster_name.as_deref() {
        file.comment(
            "This refuses the servers of other clusters. Turn it on, unless a second site with another\n\
             name must be able to take over.",
        );
        file.offer(&["identity"], &toml! { expect = name });
    }
}

fn write_check(file: &mut Writer, pool: &PoolPlan) {
    let check = check_keys(pool.system, pool.tls, &pool.access);
    // TOML allows no further key for an inline table, such as the `check.path` that is offered.
    if pool.system.is_generic() {
        file.keys(&["check"], &check);
    } else if !check.is_empty() {
        file.key(&["check"], check);
    }
    if let Some(condition) = pool.role.last_resort.clone() {
        file.comment("In an election, reads go on at these nodes.");
        file.key(&["check", "last_resort"], condition);
    }
}

fn write_offers(file: &mut Writer, offers: &Offers) {
    if let Some(path) = offers.readiness_path {
        file.comment(&format!(
            "All nodes pass {path}. With the next key, a node gets no clients while it fails that path, for\n\
             example after a restart. If the path needs a quorum, reads then stop in each election."
        ));
        file.offer(&["check"], &toml! { path = path });
    }
}

fn write_role(file: &mut Writer, role: &RolePlan) {
    if role.keys.is_empty() {
        return;
    }
    file.paragraph();
    for line in &role.comment {
        file.comment(&printable(line));
    }
    file.heading(&["pool", POOL, "role"]).keys(&[], &role.keys);
}

fn write_services(file: &mut Writer, plan: &Plan) {
    let (host, write_comment) = describe_host(plan);
    let write_route = match plan.pool.system.init.forwards_writes {
        true => Route::LeaderFirst,
        false => Route::Leader,
    };
    let (read_route, read_comment) = describe_reads(&plan.pool);
    let mut write_service = |name, port: u16, route, comment: &str, (path, path_comment)| {
        let servers = ServiceKeys {
            pool: Some(POOL.into()),
            route: Some(route),
            ..ServiceKeys::default()
        };
        file.paragraph()
            .comment(comment)
            .heading(&["service", name]);
        file.key(&["listen"], format!("{host}:{port}"));
        file.keys(&[], &servers);
        if let Some(comment) = plan.describe_servers_list() {
            file.comment(&comment);
        }
        match Vec::from_iter(plan.allowed_clients().iter().map(ToString::to_string)).as_slice() {
            [] => {}
            [single] => _ = file.key(&["allow"], single.as_str()),
            several => _ = file.key(&["allow"], several.to_vec()),
        }
        file.comment(path_comment).keys(&[], &path);
    };
    let mut http_comment = describe_http(plan);
    if plan.pool.has_layer_4_ports() {
        let (port, path) = (plan.write_port, describe_path(plan));
        write_service("write", port, write_route, &write_comment, path.clone());
        write_service("read", port + 1, read_route, &read_comment, path);
    } else {
        http_comment +=
            "\nA further service at layer 4 would admit clients without a certificate.\n";
        http_comment += &write_comment;
    }
    if let Some(port) = plan.pool.access.http {
        let is_fresh = plan.pool.access.fresh_reads;
        let keys = ServiceKeys {
            mode: Some(Mode::Http),
            reads: (plan.pool.spreads_http_reads()).then_some(Route::ReplicasFirst),
            fresh_reads: is_fresh.then_some(true),
            tls: port_tls(&plan.pool.access).map(Arc::new),
            ..ServiceKeys::default()
        };
        let route = if is_fresh { Route::Leader } else { write_route };
        write_service("http", port, route, &http_comment, (keys, ""));
        if plan.pool.has_server_tls {
            file.key(&["server_tls"], server_tls(&plan.pool.access));
        }
        if plan.pool.offers.read_paths {
            file.offer(&[], &toml! { read_paths = ["/pkg.Service/Get"] });
        }
    }
}

fn port_tls(access: &AccessOptions) -> Option<PortTls> {
    Some(PortTls {
        certificate: access.http_certificate.as_deref()?.into(),
        key: access.http_key.as_deref().map(Into::into),
        client_ca_file: access.http_client_ca.as_deref().map(Into::into),
        client_crl_file: None,
        alpn: Vec::new(),
    })
}

/// Returns the value of `server_tls`, without defaults and the keys that it inherits from the checks.
fn server_tls(access: &AccessOptions) -> Value {
    let Some(certificate) = access.http_server_certificate.as_deref() else {
        return true.into();
    };
    let keys = TlsKeys {
        certificate: Some(certificate.into()),
        ..TlsKeys::default()
    };
    to_table(&keys).into()
}

/// Returns the comment above the service of `--http`.
fn describe_http(plan: &Plan) -> String {
    let mut comment = match plan.pool.offers.read_paths {
        _ if !plan.pool.spreads_http_reads() => "Each request gets its own server, by the route of the writes. With reads = \"replicas-first\",\n\
                 followers get the reads, which can then miss the client's own write.",
        true if plan.pool.access.fresh_reads => "Each gRPC call gets its own server. All calls are writes, unless their method is in read_paths.\n\
                 A follower only gets a read if it has all acknowledged writes.",
        false if plan.pool.access.fresh_reads => "Each HTTP request gets its own server. GET, HEAD and OPTIONS are reads, unless read_paths or\n\
                  write_paths decides. A follower only gets a read if it has all acknowledged writes.",
        true => "Each gRPC call gets its own server, by `route` for writes and `reads` for reads. All calls are\n\
                 writes, unless their method is in read_paths.",
        false => "Each HTTP request gets its own server, by `route` for writes and `reads` for reads. GET, HEAD and\n\
                       OPTIONS are reads, unless read_paths or write_paths decides; the system can set both.",
    }
    .to_owned();
    if plan.pool.access.http_server_certificate.is_some() {
        comment +=
            "\nThe servers see server_tls.certificate for each client, so it must carry no rights.";
    }
    if plan.pool.has_server_tls && plan.pool.access.http_certificate.is_none() {
        comment += "\nThis port has no TLS, unlike the servers: add `tls` before you let other hosts connect.";
    }
    if plan.peers.is_some() {
        comment += "\nThe connections of this service end when the VIP moves.";
    }
    comment
}

/// Returns the address in `listen`, and the comment about it.
fn describe_host(plan: &Plan) -> (String, String) {
    if let Some(peers) = &plan.peers {
        let vip = match peers.vip {
            IpAddr::V4(vip) => vip.to_string(),
            IpAddr::V6(vip) => format!("[{vip}]"),
        };
        let comment = "`allow` restricts the clients of a service, as in allow = [\"private\", \"NETWORK/LENGTH\"].";
        return (vip, comment.to_owned());
    }
    // Such servers often trust their clients, and the proxy would be one of them.
    if plan.network.reach == Reach::Loopback {
        let comment = "Only programs on this host can connect, as to the servers. * in place of 127.0.0.1\n\
                       admits other hosts, too: the servers then treat them as local clients.";
        return ("127.0.0.1".to_owned(), comment.to_owned());
    }
    let any = if plan.network.is_ipv6 { "[::]" } else { "*" };
    (
        any.to_owned(),
        format!("{any} stands for all addresses of this host."),
    )
}

/// Returns the keys that select the data path, and the comment above them.
fn describe_path(plan: &Plan) -> (ServiceKeys, &'static str) {
    let proxy = ServiceKeys {
        mode: Some(Mode::Proxy),
        ..ServiceKeys::default()
    };
    match plan.network.reach {
        Reach::Ethernet if plan.peers.as_ref().is_some_and(|peers| peers.is_vip_apart) => (
            proxy,
            "The servers are in another network than the VIP, and may have no route to it. The proxy's\n\
             connections end when the VIP moves. To keep them, remove this key. Without such a route, or with\n\
             a stateful firewall on it, also set snat.address to a free address in the servers' network,\n\
             and name the NICs of both networks in `interface`.",
        ),
        Reach::Ethernet => (ServiceKeys::default(), ""),
        Reach::Proxy | Reach::Loopback => (proxy, ""),
    }
}

/// Returns the route of the read service, and the comment above it.
fn describe_reads(pool: &PoolPlan) -> (Route, String) {
    if pool.access.reads == Some(Reads::Leader) {
        let comment = "Only the leader. route = \"replicas-first\" spreads the reads, which can then be stale.";
        return (Route::Leader, comment.to_owned());
    }
    let mut comment = "The replicas, or the leader if no replica is UP.".to_owned();
    if pool.system.is_generic() {
        comment += "\nTheir data can be stale. If that harms a client, or if followers refuse reads, write route = \"leader\".";
    }
    if pool.role.hides_cut_off {
        comment += "\nNothing shows that a follower is cut off from its leader, so it would go on serving old data.\n";
        comment += match pool.access.grpc_service {
            Some(_) => {
                "To prevent that, replace follower_status by replica = { service = \"NAME\" }, with a service that\n\
                        is only SERVING on current followers."
            }
            None => {
                "To prevent that, let only current followers answer GET /replica with 200, and run `lb init` again."
            }
        };
    }
    (Route::ReplicasFirst, comment)
}

#[cfg(test)]
mod tests {
    use lb_config::{Config, Endpoint, System};

    use super::*;
    use crate::cli::init::ask::{Network, WRITE_PORT};
    use crate::cli::init::server_line::ServerLine;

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
                    has_server_tls: false,
                    servers_verify_clients: false,
                    access: AccessOptions::default(),
                    admitted_clients: Vec::new(),
                    discover: None,
                    cluster_id: None,
                    cluster_name: None,
                    role: RolePlan::default(),
                    offers: Offers::default(),
                },
                network: Network {
                    reach: Reach::Ethernet,
                    is_ipv6: true,
                    has_private_servers: true,
                    source: None,
                    server_ports: Vec::new(),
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
                assert_eq!(service.local_clients, None);
            }
        }
    }
}
