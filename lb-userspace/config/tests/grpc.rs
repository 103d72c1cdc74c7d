//! Tests the keys of a check of the type `grpc`.

use lb_config::{CheckKind, Config};

fn parse(keys: &str, route: &str) -> Result<Config, String> {
    let text = format!(
        "service.s = {{ listen = '10.0.0.100:80', pool = 'p', route = '{route}' }}
        [pool.p]
        server = '10.0.0.1:80'
        {keys}"
    );
    Config::parse(&text).map_err(|problems| {
        Vec::from_iter(problems.into_iter().map(|problem| problem.message)).join("\n")
    })
}

#[test]
fn grpc_pools_are_printed_as_they_are_read() {
    let raft = "system = 'raft'\nrole.leader = { service = '' }";
    for (keys, route, service) in [
        (String::new(), "any", Some("")),
        (
            "check.service = 'kv'\ncheck.keep_alive = false\ncheck.tls = true".to_owned(),
            "any",
            Some("kv"),
        ),
        (
            format!("{raft}\nlogin.token_file = '/token'"),
            "leader",
            None,
        ),
        (
            format!("{raft}\nrole.follower_status = 'NOT_SERVING'"),
            "replicas",
            None,
        ),
        (
            format!("{raft}\nrole.replica = {{ service = 'r' }}\ncheck.service = 'kv'"),
            "replicas",
            Some("kv"),
        ),
    ] {
        let config = parse(&format!("check.type = 'grpc'\n{keys}"), route).unwrap();
        let service = service.map(str::to_owned);
        assert_eq!(config.pools["p"].check.kind, CheckKind::Grpc { service });
        let printed = Config::parse(&config.to_string()).unwrap();
        assert_eq!(printed.pools["p"].role, config.pools["p"].role);
        assert_eq!(printed.to_string(), config.to_string());
    }
}

#[test]
fn keys_of_http_and_grpc_are_not_mixed() {
    let role = "check.type = 'grpc'\nrole.leader = { service = '' }";
    for (keys, expected) in [
        (
            "check = { type = 'grpc', path = '/health' }",
            "path: not allowed in a grpc check",
        ),
        (
            "check = { type = 'grpc', service = '/kv.Store/Get' }",
            "is not the name of a gRPC service",
        ),
        (
            "check = { type = 'tcp', service = 'kv' }",
            "service: only for a grpc check",
        ),
        (
            "system = 'raft'\ncheck.type = 'grpc'",
            "write role.leader = { service = \"NAME\" }",
        ),
        (
            "system = 'raft'\nrole.leader = { service = '' }",
            "with type = \"grpc\" in check",
        ),
        (
            &format!("{role}\nsystem = 'raft'\nrole.follower_status = 503"),
            "write \"NOT_SERVING\"",
        ),
        (
            &format!("{role}\nrole.follower_status = 'NOT_SERVING'"),
            "needs evidence = \"raft\"",
        ),
        (
            &format!("{role}\nrole.replica = {{ service = '' }}"),
            "the same as leader",
        ),
        (
            &format!("{role}\nrole.watch = '/watch'"),
            "watch: not allowed with a grpc check",
        ),
    ] {
        let problems = parse(keys, "any").unwrap_err();
        assert!(
            problems.contains(expected) && !problems.contains('\n'),
            "{keys}: {problems}"
        );
    }
}
