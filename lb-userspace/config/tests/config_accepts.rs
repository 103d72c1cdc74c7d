//! Tests how valid configurations are read.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use lb_config::{
    Access, AgentCheck, Algorithm, Breaker, Check, CheckKind, Condition, Config, ConnectionAction,
    Hook, InitState, Limits, Mode, Observe, OnIdle, OnStop, Rate, RejectAction, RoleCheck,
    RolePage, RoleSource, Route, Server, Service, Snat, SourceLimits, Timeouts, Vips,
};

fn example(name: &str) -> Config {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../examples")
        .join(name);
    match Config::load(&path) {
        Ok(config) => config,
        Err(error) => panic!("{error}"),
    }
}

fn socket(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

#[test]
fn examples_are_valid_and_printing_them_changes_nothing() {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
    let mut count = 0;
    for entry in fs::read_dir(examples).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let config = example(&name);
        let printed = config.to_string();
        assert_eq!(
            Config::parse(&printed).unwrap(),
            config,
            "{name}: {printed}"
        );
        count += 1;
    }
    assert!(count >= 2);
}

#[test]
fn the_examples_for_clusters_are_short_and_have_no_hex() {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
    let mut count = 0;
    for entry in fs::read_dir(examples).unwrap() {
        let path = entry.unwrap().path().join("lb.toml");
        let Ok(text) = fs::read_to_string(&path) else {
            continue;
        };
        let lines = text.lines();
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let limit = if text.contains("[peers]") { 23 } else { 15 };
        assert!(lines.count() <= limit, "{}", path.display());
        assert!(!text.contains("hex"), "{}", path.display());
        count += 1;
    }
    assert!(count >= 15);
}

#[test]
fn pools_and_services_with_the_names_of_keys_are_printed() {
    let text = r#"
        [pool.method]
        server = [{ name = "a", address = "10.0.0.1:5432" }]
        [service.failback]
        listen = "10.0.0.9:5432"
        pool = "method"
        route = "any"
    "#;
    let config = Config::parse(text).unwrap();
    assert_eq!(Config::parse(&config.to_string()).unwrap(), config);
}

#[test]
fn allow_cleartext_is_printed_for_each_login_to_postgresql() {
    for (system, keys, expected) in [
        ("postgresql", "login.user = 'u'", Some(false)),
        ("postgresql", "login.allow_cleartext = true", Some(true)),
        ("patroni", "sessions.login.user = 'u'", Some(false)),
        ("patroni", "login = { user = 'u', password = 'p' }", None),
        ("mysql", "login.user = 'u'", None),
        ("redis", "login.password = 'p'", None),
    ] {
        let text = format!(
            "pool.p = {{ system = '{system}', server = '10.0.0.1', {keys} }}
            service.s = {{ listen = '10.0.0.9:1', pool = 'p', route = 'leader' }}"
        );
        let config = Config::parse(&text).unwrap();
        let printed = config.to_string();
        let value = printed.split_once("allow_cleartext = ");
        let value = value.map(|(_, rest)| rest.starts_with("true"));
        assert_eq!(value, expected, "{printed}");
        assert_eq!(Config::parse(&printed).unwrap(), config);
    }
}

#[test]
fn the_raft_example_has_two_services_and_three_servers() {
    let config = example("raft-kv.toml");
    assert_eq!(config.interfaces, ["eth0"]);
    let pool = &config.pools["kv"];
    assert_eq!(
        pool.check,
        Check {
            port: Some(10001),
            interval: Duration::from_millis(100),
            fast_interval: Duration::from_millis(25),
            down_interval: Duration::from_millis(100),
            queue_interval: Duration::from_millis(25),
            timeout: Duration::from_millis(100),
            rise: 1,
            fall: 2,
            ..Check::with_defaults(CheckKind::http_get(None))
        }
    );
    let role = RoleCheck::from_paths("/primary", "/replica");
    assert_eq!(pool.role, Some(role));
    assert_eq!(
        pool.servers[2],
        Server::new("n3".into(), socket("10.0.0.13:8081"), Some(10001), None)
    );
    let (write, read) = (&config.services["kv-write"], &config.services["kv-read"]);
    assert_eq!(
        (write.route, write.on_change),
        (Route::Leader, ConnectionAction::Reset)
    );
    assert_eq!(
        (read.route, read.on_change),
        (Route::ReplicasFirst, ConnectionAction::Keep)
    );
    assert_eq!(write.listen, socket("10.0.0.100:8080"));
}

#[test]
fn check_port_of_a_server_overrides_that_of_the_pool() {
    let config = example("every-key.toml");
    let pool = &config.pools["web"];
    let ports: Vec<u16> = pool
        .servers
        .iter()
        .map(|server| server.check_address.port())
        .collect();
    assert_eq!(ports, [10001, 10002]);
    assert_eq!(pool.check.port, Some(9000));
    assert_eq!(pool.check.timeout, Duration::from_millis(500));
}

#[test]
fn missing_keys_get_the_documented_defaults() {
    let config = example("smallest.toml");
    assert!(config.interfaces.is_empty());
    assert_eq!(config.hook, Hook::Auto);
    assert_eq!(config.vips, Vips::Managed);
    assert_eq!(config.on_stop, OnStop::Detach);
    assert_eq!(
        config.limits,
        Limits {
            connections: 131_072,
            half_open: 16_384,
            max_connections: None,
            http_memory: 512 << 20,
        }
    );
    assert_eq!(
        config.snat,
        Snat {
            addresses: vec![],
            ports: 1024..=32_767
        }
    );
    let Timeouts {
        half_open,
        fin,
        reset,
        rest,
    } = config.timeouts;
    let seconds = [half_open, fin, reset, rest].map(|time| time.as_secs());
    assert_eq!(seconds, [130, 10, 10, 60]);
    let pool = &config.pools["p"];
    assert_eq!(
        pool.check,
        Check {
            login_path: None,
            last_resort_path: None,
            keep_alive: false,
            kind: CheckKind::Tcp {
                send: vec![],
                expect: None,
            },
            tls: None,
            headers: vec![],
            login: None,
            queue_interval: Duration::from_millis(100),
            port: None,
            service_port: true,
            last_resort: None,
            alive_path: None,
            send_proxy: None,
            interval: Duration::from_secs(1),
            fast_interval: Duration::from_millis(100),
            down_interval: Duration::from_secs(1),
            timeout: Duration::from_secs(1),
            connect_timeout: None,
            rise: 2,
            fall: 3,
            space_failures: false,
            unchecked_timeout: lb_config::UncheckedTimeout::After(Duration::from_mins(10)),
            init_state: InitState::Down,
            variables: Default::default(),
            agent: AgentCheck::default(),
            observe: Observe::None,
            breaker: Breaker {
                error_limit: 5,
                error_window: Duration::from_secs(10),
                open_time: Duration::from_secs(60),
            },
        }
    );
    assert_eq!(pool.role, None);
    assert_eq!(pool.servers[0].check_address, socket("10.0.0.11:80"));
    let server = &pool.servers[0];
    assert_eq!((server.weight, server.max_connections), (1, None));
    let service = &config.services["s"];
    assert_eq!(service.algorithm, Algorithm::Maglev);
    assert_eq!((service.affinity, service.mode), (None, Mode::Nat));
    assert_eq!((service.max_connections, service.retries), (None, 3));
    let refusals = (service.on_no_target, service.on_full);
    assert_eq!(refusals, (RejectAction::Reset, RejectAction::Reset));
    assert_eq!(service.source, SourceLimits::default());
    assert_eq!(
        (service.rules.prefixes.len(), service.rules.default_access()),
        (0, None)
    );
    assert_eq!(
        (service.on_change, service.on_down),
        (ConnectionAction::Keep, None)
    );
    assert!(config.to_string().contains("on_down = \"auto\""));
    assert_eq!(service.drain_timeout, Duration::from_secs(30));
    assert_eq!(service.idle_timeout, Duration::from_hours(24));
    assert_eq!(service.min_idle_timeout, Duration::from_secs(350));
    assert_eq!(service.on_idle, OnIdle::Reset);
}

#[test]
fn a_role_can_be_a_path_with_a_condition() {
    let config = example("every-key.toml");
    let source = |pool: &str| config.pools[pool].role.as_ref().unwrap().source.clone();
    let RoleSource::Paths { leader, replica } = source("db") else {
        panic!("no pages");
    };
    assert_eq!(replica, Some(RolePage::new("/replica")));
    assert_eq!(leader.path, "/primary");
    assert!(matches!(leader.condition, Some(Condition::Json(_))));
    let RoleSource::Answer { replica, .. } = source("store") else {
        panic!("no answer");
    };
    assert!(matches!(replica, Some(Condition::Unless { .. })));
    let role = config.pools["cache"].role.as_ref().unwrap();
    assert_eq!(
        role.sentinel,
        Some(lb_config::Sentinel::Named("mymaster".into()))
    );
}

#[test]
fn the_default_timeout_is_the_interval() {
    let text = r#"
        [pool.db]
        check = { type = "tcp", interval = "250ms" }
        server = [{ name = "a", address = "10.0.0.1:5432" }]
        [service.db]
        listen = "10.0.0.9:5432"
        pool = "db"
        route = "any"
    "#;
    let check = &Config::parse(text).unwrap().pools["db"].check;
    assert_eq!(check.timeout, Duration::from_millis(250));
}

#[test]
fn a_vip_can_be_the_snat_address_if_the_ports_differ() {
    let text = r#"
        [snat]
        address = "10.0.0.9"
        ports = "10000-20000"
        [pool.db]
        server = [{ name = "a", address = "10.0.0.1:5432" }]
        [service.db]
        listen = "10.0.0.9:5432"
        pool = "db"
        route = "any"
    "#;
    let config = Config::parse(text).unwrap();
    let vip = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));
    assert_eq!(
        config.snat,
        Snat {
            addresses: vec![vip],
            ports: 10_000..=20_000
        }
    );
}

#[test]
fn the_vips_are_the_source_addresses_of_a_pair() {
    let text = r#"
        vips = "external"
        peers = { balancers = ["10.0.0.5", "10.0.0.6"], key_file = "/etc/lb/peers.key" }
        [pool.db]
        server = [{ name = "a", address = "10.0.0.1:5432" }]
        [service.db]
        listen = "10.0.0.9:5432"
        pool = "db"
        route = "any"
        [service.other]
        listen = "10.0.0.8:5432"
        pool = "db"
        route = "any"
    "#;
    let config = Config::parse(text).unwrap();
    assert_eq!(
        config.snat,
        Snat {
            addresses: [8, 9].map(|last| [10, 0, 0, last].into()).into(),
            ports: 32_768..=65_535
        }
    );
    assert_eq!(Config::parse(&config.to_string()), Ok(config));
}

#[test]
fn two_active_balancers_need_source_addresses_that_are_not_vips() {
    let parse = |sources: &str| {
        Config::parse(&format!(
            r#"
            vips = "external"
            snat = {{ addresses = [{sources}] }}
            [peers]
            balancers = ["10.0.0.5", "10.0.0.6"]
            key_file = "/etc/lb/peers.key"
            active = "both"
            [pool.db]
            server = [{{ name = "a", address = "10.0.0.1:5432" }}]
            [service.db]
            listen = "10.0.0.9:80"
            pool = "db"
            route = "any"
            "#
        ))
    };
    let config = parse(r#""10.1.0.1", "10.1.0.2""#).unwrap();
    assert_eq!(Config::parse(&config.to_string()), Ok(config));
    for (sources, expected) in [
        (r#""10.1.0.1""#, "each balancer needs its own"),
        (r#""10.1.0.1", "fd00::1""#, "each balancer needs its own"),
        (r#""10.1.0.1", "10.0.0.9""#, "10.0.0.9 is the VIP"),
    ] {
        let problems = parse(sources).unwrap_err();
        let text = format!("{problems:?}");
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn expected_statuses_are_codes_and_ranges() {
    let config = example("every-key.toml");
    let CheckKind::Http {
        expect_status,
        path,
        ..
    } = &config.pools["web"].check.kind
    else {
        panic!("no http check");
    };
    assert_eq!(path.as_deref(), Some("/health"));
    let is_expected = |status| expect_status.iter().any(|range| range.contains(status));
    assert!(is_expected(200) && is_expected(202) && is_expected(204));
    assert!(!is_expected(201) && !is_expected(205) && !is_expected(503));
}

/// Returns a configuration with a pool of two servers and a service `s` on port 80. The lines in
/// `top` are added at the top of the file, and the lines in `service` are added to the service.
fn config_with(top: &str, service: &str) -> Config {
    let text = format!(
        "{top}
        [pool.p]
        server = [
            {{ name = \"a\", address = \"10.0.0.1:80\", weight = 3, max_connections = 500 }},
            {{ name = \"b\", address = \"10.0.0.2:80\", backup = true }},
        ]
        slow_start = \"30s\"
        [service.s]
        listen = \"10.0.0.9:80\"
        pool = \"p\"
        route = \"any\"
        {service}"
    );
    Config::parse(&text).unwrap_or_else(|problems| panic!("{problems:#?}"))
}

fn service(lines: &str) -> Service {
    config_with("", lines).services["s"].clone()
}

#[test]
fn one_interface_or_several() {
    assert_eq!(config_with("interface = \"eth0\"", "").interfaces, ["eth0"]);
    let two = config_with("interface = [\"eth0\", \"eth1\"]", "");
    assert_eq!(two.interfaces, ["eth0", "eth1"]);
}

#[test]
fn every_on_stop_value_is_read() {
    for on_stop in OnStop::ALL {
        let config = config_with(&format!("on_stop = \"{on_stop}\""), "");
        assert_eq!(config.on_stop, *on_stop);
    }
}

#[test]
fn every_vips_value_is_read() {
    for vips in Vips::ALL {
        assert_eq!(config_with(&format!("vips = \"{vips}\""), "").vips, *vips);
    }
}

#[test]
fn every_hook_is_read() {
    for hook in Hook::ALL {
        assert_eq!(config_with(&format!("hook = \"{hook}\""), "").hook, *hook);
    }
}

#[test]
fn timeouts_are_read() {
    let text = "[timeouts]\nhalf_open = \"5s\"\nfin = \"6s\"\nreset = \"7s\"\nrest = \"8s\"";
    let expected = Timeouts {
        half_open: Duration::from_secs(5),
        fin: Duration::from_secs(6),
        reset: Duration::from_secs(7),
        rest: Duration::from_secs(8),
    };
    assert_eq!(config_with(text, "").timeouts, expected);
}

#[test]
fn snat_addresses_keep_their_order() {
    let text = "[snat]\naddresses = [\"10.0.0.20\", \"10.0.0.10\", \"fd87::10\"]";
    let addresses = config_with(text, "").snat.addresses;
    let expected: [IpAddr; 3] =
        ["10.0.0.20", "10.0.0.10", "fd87::10"].map(|text| text.parse().unwrap());
    assert_eq!(addresses, expected);
}

#[test]
fn servers_have_weights_and_limits() {
    let servers = &config_with("", "").pools["p"].servers;
    assert_eq!(
        (servers[0].weight, servers[0].max_connections),
        (3, Some(500))
    );
}

#[test]
fn backup_and_slow_start_are_read() {
    let pool = &config_with("", "").pools["p"];
    let backups: Vec<bool> = pool.servers.iter().map(|server| server.backup).collect();
    assert_eq!(backups, [false, true]);
    assert_eq!(pool.slow_start, Some(Duration::from_secs(30)));
}

#[test]
fn every_algorithm_and_mode_is_read() {
    for algorithm in Algorithm::ALL {
        let service = service(&format!("algorithm = \"{algorithm}\""));
        assert_eq!(service.algorithm, *algorithm);
    }
    for mode in Mode::ALL {
        assert_eq!(service(&format!("mode = \"{mode}\"")).mode, *mode);
    }
}

#[test]
fn failback_is_read() {
    let failback = |lines: &str| service(lines).failback;
    assert!(failback("algorithm = \"first\""));
    assert!(!failback("algorithm = \"first\"\nfailback = false"));
}

#[test]
fn a_server_can_have_its_own_check_settings() {
    let text = r#"
        [pool.p]
        check = { type = "http", path = "/", interval = "2s", timeout = "15s", fall = 3 }
        # One without brackets.
        server = { name = "a", address = "10.0.0.1:80", interval = "500ms", rise = 4 }
        [service.s]
        listen = "10.0.0.9:80"
        pool = "p"
        route = "any"
    "#;
    let pool = &Config::parse(text).unwrap().pools["p"];
    let check = pool.check.for_server(pool.servers[0].check);
    assert_eq!((check.rise, check.fall), (4, 3));
    let ms = Duration::from_millis;
    let times = (check.interval, check.fast_interval, check.down_interval);
    assert_eq!(times, (ms(500), ms(100), ms(500)));
    // A check may take longer than the interval.
    assert_eq!(check.timeout, ms(15_000));
}

#[test]
fn checks_can_send_and_expect_any_bytes() {
    let text = r#"
        [pool.p]
        check = { type = "tcp", send = { hex = "dd 07 00FF" }, expect = { hex = "52" } }
        role = { leader = { hex = "01" }, replica = { hex = "00" } }
        server = [{ name = "a", address = "10.0.0.1:80" }]
        [service.s]
        listen = "10.0.0.9:80"
        pool = "p"
        route = "leader"
    "#;
    let pool = &Config::parse(text).unwrap().pools["p"];
    let CheckKind::Tcp { send, expect } = &pool.check.kind else {
        panic!("{pool:?}");
    };
    assert_eq!(send, &[0xdd, 7, 0, 0xff]);
    let expect = expect.as_ref().unwrap();
    assert!(expect.matches(b"\x00R") && !expect.matches(b"r"));
}

#[test]
fn affinity_is_read() {
    let service = service("algorithm = \"source-hash\"\naffinity = \"1h\"");
    assert_eq!(service.affinity, Some(Duration::from_secs(3600)));
}

#[test]
fn limits_and_reject_actions_are_read() {
    let service = service(
        "max_connections = 1000\non_no_target = \"drop\"\non_full = \"drop\"\nretries = 0\n\
         source = { rate = 100, burst = 200, connections = 50 }",
    );
    assert_eq!((service.max_connections, service.retries), (Some(1000), 0));
    let refusals = (service.on_no_target, service.on_full);
    assert_eq!(refusals, (RejectAction::Drop, RejectAction::Drop));
    let rate = Rate {
        per_second: 100,
        burst: 200,
    };
    let expected = SourceLimits {
        rate: Some(rate),
        connections: Some(50),
    };
    assert_eq!(service.source, expected);
}

#[test]
fn the_default_burst_is_the_rate() {
    let rate = service("source = { rate = 100 }").source.rate.unwrap();
    assert_eq!((rate.per_second, rate.burst), (100, 100));
    let connections = service("source = { connections = 5 }").source;
    assert_eq!((connections.rate, connections.connections), (None, Some(5)));
}

#[test]
fn an_allow_list_denies_all_other_clients() {
    let allow = service("allow = [\"10.0.0.0/8\"]\ndeny = [\"10.1.0.0/16\"]");
    assert_eq!(allow.rules.default_access(), Some(Access::Deny));
    let rules: Vec<(String, Access)> = allow
        .rules
        .prefixes
        .iter()
        .map(|(prefix, &access)| (prefix.to_string(), access))
        .collect();
    let expected = [("10.0.0.0/8", Access::Allow), ("10.1.0.0/16", Access::Deny)];
    assert_eq!(
        rules,
        expected.map(|(prefix, access)| (prefix.to_owned(), access))
    );
    let deny = service("deny = \"203.0.113.0/24\"");
    assert_eq!(deny.rules.default_access(), Some(Access::Allow));
}

#[test]
fn ipv6_services_have_ipv6_servers_and_rules() {
    let text = r#"
        [pool.p]
        server = [{ name = "a", address = "[fd87::1]:80" }]
        [service.s]
        listen = "[fd87::9]:80"
        pool = "p"
        route = "any"
        mode = "dsr"
        allow = ["fd00::/8", "2001:db8::7/128"]
    "#;
    let config = Config::parse(text).unwrap();
    assert_eq!(config.services["s"].listen, socket("[fd87::9]:80"));
    assert_eq!(
        config.pools["p"].servers[0].check_address,
        socket("[fd87::1]:80")
    );
    assert_eq!(config.services["s"].rules.prefixes.len(), 2);
}

#[test]
fn a_vip_can_be_the_address_of_a_local_server() {
    let text = r#"
        interface = "eth0"
        snat = { address = "10.0.0.1", ports = "10000-20000" }
        [pool.p]
        server = [{ name = "a", address = "10.0.0.1:5432" }, { name = "b", address = "10.0.0.2:5432" }]
        [service.s]
        listen = "10.0.0.1:5000"
        pool = "p"
        route = "any"
    "#;
    let config = Config::parse(text).unwrap();
    assert_eq!(config.services["s"].listen, socket("10.0.0.1:5000"));
}

#[test]
fn a_local_server_can_have_the_snat_address() {
    let config = config_with("[snat]\naddress = \"10.0.0.1\"", "mode = \"local\"");
    assert_eq!(config.services["s"].mode, Mode::Local);
}

#[test]
fn loopback_addresses_need_a_cgroup() {
    let text = include_str!("../../../examples/one-host/lb.toml");
    assert!(Config::parse(text).unwrap().interfaces.is_empty());
    // The three servers have loopback addresses, which packets from a network interface cannot
    // reach.
    let problems = Config::parse(&format!("interface = \"eth0\"\n{text}")).unwrap_err();
    assert_eq!(problems.len(), 3, "{problems:?}");
}

#[test]
fn a_service_can_have_a_loopback_address_unless_no_program_can_use_it() {
    let text = "pool.p.server = \"10.0.0.1:80\"
                service.s = { listen = \"127.0.0.1:80\", pool = \"p\", route = \"any\" }";
    assert!(Config::parse(text).unwrap().needs_default_interfaces());
    let problems = Config::parse(&format!("cgroup = \"none\"\n{text}")).unwrap_err();
    assert!(problems[0].message.contains("is a loopback address"));
}

#[test]
fn readers_move_by_default_with_a_system_or_with_max_lag() {
    use ConnectionAction::{Keep, Move, MoveIdle, Reset};
    let on_change = |pool: &str, service: &str| {
        let text = format!(
            "[pool.db]\nserver = ['10.0.0.11:5432']\n{pool}\n\
             [service.s]\nlisten = '10.0.0.100:5432'\npool = 'db'\n{service}"
        );
        Config::parse(&text).unwrap().services["s"].on_change
    };
    let roles = |keys: &str| {
        format!("check.type = 'http'\nrole = {{ leader = '/l', replica = '/r'{keys} }}")
    };
    let with_max_lag = roles(", lag = '/lag', max_lag = 5");
    for (pool, expected) in [
        (
            "system = 'patroni'",
            [Reset, Keep, MoveIdle, MoveIdle, Keep],
        ),
        (&with_max_lag, [Reset, Keep, Move, Move, Move]),
        (&roles(""), [Reset, Keep, Keep, Keep, Keep]),
    ] {
        let routes = [
            "leader",
            "leader-first",
            "replicas",
            "replicas-first",
            "any",
        ];
        let found = routes.map(|route| on_change(pool, &format!("route = '{route}'")));
        assert_eq!(found, expected, "{pool}");
        let explicit = on_change(pool, "route = 'replicas'\non_change = 'keep'");
        assert_eq!(explicit, Keep);
    }
}
