//! Tests the network paths that only the proxy can serve.

use std::net::SocketAddr;

use lb_config::{Config, Host, LocalPath, Member, ResolvedAddresses, ResolvedHosts};

const PROXY: &str = "mode = \"proxy\"";

fn parse(server: &str, services: &[(&str, &str)]) -> Result<Config, String> {
    let mut text = format!("cgroup = \"none\"\n[pool.p]\nserver = \"{server}\"\n");
    for (number, (listen, keys)) in services.iter().enumerate() {
        text += &format!(
            "[service.s{number}]\nlisten = \"{listen}\"\npool = \"p\"\nroute = \"any\"\n{keys}\n"
        );
    }
    Config::parse(&text).map_err(|problems| problems[0].message.clone())
}

/// Returns the servers of a pool with the host name `db`, after DNS has returned `found`.
fn resolve(services: &[(&str, &str)], found: &[&str]) -> Result<Vec<String>, String> {
    let config = parse("db:80", services)?;
    let host = Host::parse("db:80")?;
    let address = |ip: &&str| SocketAddr::new(ip.parse().unwrap(), 80);
    let found: Vec<SocketAddr> = found.iter().map(address).collect();
    let addresses = ResolvedAddresses::default().update(&config.usable_addresses(&host, &found)?);
    let config = config.resolve_hosts(&ResolvedHosts::from([(host, addresses)]));
    let servers = config.pools["p"].servers.iter();
    Ok(servers
        .map(|server| server.address.ip().to_string())
        .collect())
}

#[test]
fn each_path_is_valid_with_the_proxy_and_its_error_names_the_mode() {
    for (listen, server) in [
        ("127.0.0.1:81", "10.0.0.1:80"),
        ("127.0.0.1:81", "127.0.0.1:80"),
        ("10.0.0.9:81", "localhost:80"),
        ("*:81", "[::1]:80"),
        ("10.0.0.9:81", "[fd00::1]:80"),
        ("[fd00::9]:81", "10.0.0.1:80"),
    ] {
        parse(server, &[(listen, PROXY)]).unwrap();
        let error = parse(server, &[(listen, "proxy_fallback = false")]).unwrap_err();
        assert!(error.contains(PROXY), "{error}");
    }
}

#[test]
fn members_of_a_cluster_follow_the_rules_of_the_file() {
    let check = |keys, address: &str| {
        let config = parse("10.0.0.1:80", &[("10.0.0.9:81", keys)]).unwrap();
        let address = address.parse().unwrap();
        let member = Member {
            name: "m".into(),
            address,
            check_address: address,
            host: None,
        };
        config.check_members(&"p".into(), &[member])
    };
    for address in ["127.0.0.1:80", "[fd00::1]:80", "10.0.0.9:80"] {
        assert_eq!(check(PROXY, address), Ok(()));
        assert!(check("", address).is_err(), "{address}");
    }
    assert!(check(PROXY, "10.0.0.9:81").is_err());
}

#[test]
fn only_a_pool_with_a_link_local_server_gets_link_local_members() {
    let check = |server, [address, check_address]: [&str; 2]| {
        let member = Member {
            name: "m".into(),
            address: address.parse().unwrap(),
            check_address: check_address.parse().unwrap(),
            host: None,
        };
        let config = parse(server, &[("10.0.0.9:81", PROXY)]).unwrap();
        config.check_members(&"p".into(), &[member])
    };
    let (link_local, other) = ("169.254.0.2:80", "10.0.0.2:80");
    for addresses in [[link_local, other], [other, link_local]] {
        let error = check("10.0.0.1:80", addresses).unwrap_err();
        assert!(
            error.starts_with("169.254.0.2:80 is a link-local"),
            "{error}"
        );
        assert_eq!(check("169.254.0.1:80", addresses), Ok(()));
    }
}

#[test]
fn a_host_name_with_both_families_is_one_server() {
    let (v4, v6) = (("10.0.0.9:81", PROXY), ("[fd00::9]:81", PROXY));
    let both = ["10.0.0.1", "fd00::1", "fd00::2"];
    assert_eq!(resolve(&[v4], &both).unwrap(), ["10.0.0.1"]);
    assert_eq!(resolve(&[v6, v4], &both).unwrap(), ["10.0.0.1"]);
    assert_eq!(resolve(&[v6], &both).unwrap(), ["fd00::1", "fd00::2"]);
    assert_eq!(resolve(&[v4], &["fd00::1"]).unwrap(), ["fd00::1"]);
    let in_kernel = ("[fd00::9]:81", "");
    let servers = resolve(&[v4, in_kernel], &both).unwrap();
    assert_eq!(servers, ["fd00::1", "fd00::2"]);
}

#[test]
fn the_proxy_uses_loopback_addresses_of_host_names_except_the_hosts_own() {
    let (proxy, in_kernel) = (("10.0.0.9:81", PROXY), ("10.0.0.9:82", ""));
    let (alias, own) = (["10.0.0.1", "127.0.0.2"], ["10.0.0.1", "127.0.1.1"]);
    assert_eq!(resolve(&[proxy], &alias).unwrap(), ["127.0.0.2"]);
    assert_eq!(resolve(&[proxy], &own).unwrap(), ["10.0.0.1"]);
    assert_eq!(resolve(&[proxy], &["127.0.1.1"]).unwrap(), ["127.0.1.1"]);
    assert_eq!(resolve(&[proxy, in_kernel], &alias).unwrap(), ["10.0.0.1"]);
    let error = resolve(&[in_kernel], &["127.0.0.2"]).unwrap_err();
    assert!(error.contains(PROXY), "{error}");
}

#[test]
fn local_clients_use_the_proxy_and_the_firewall_is_obeyed_unless_there_is_no_interface() {
    let cgroup = "cgroup = '/'";
    for (top, listen, key, local_clients, obeys_firewall) in [
        ("", "10.0.0.9:81", "", LocalPath::Proxy, true),
        (
            "firewall = 'bypass'",
            "*:81",
            "local_clients = 'connect'",
            LocalPath::Connect,
            false,
        ),
        (
            "cgroup = '/'\ninterface = 'eth0'",
            "10.0.0.9:81",
            "",
            LocalPath::Proxy,
            true,
        ),
        (cgroup, "*:81", "", LocalPath::Proxy, true),
        (cgroup, "10.0.0.9:81", "", LocalPath::Connect, false),
        (
            cgroup,
            "10.0.0.9:81",
            "local_clients = 'proxy'",
            LocalPath::Proxy,
            false,
        ),
    ] {
        let text = format!(
            "{top}\n[pool.p]\nserver = '10.0.0.1:80'\n[service.s]\nlisten = '{listen}'\npool = 'p'\n{key}"
        );
        let config = Config::parse(&text).unwrap();
        let found = (
            config.local_path(&config.services["s"]),
            config.obeys_firewall(),
        );
        assert_eq!(found, (local_clients, obeys_firewall), "{text}");
    }
}
