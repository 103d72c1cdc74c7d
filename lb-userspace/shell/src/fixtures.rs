//! Configurations for the tests of the `shell`.

use std::net::SocketAddr;

use lb_config::Config;

/// One server and one service.
pub const SMALLEST_CONFIG: &str = include_str!("../../examples/smallest.toml");

/// Returns the address of server `n1`, `n2`, ….
pub fn server_address(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 10 + number], 8081))
}

/// Returns a pool `kv` of three servers with roles, and the services `write` and `read`.
pub fn write_and_read() -> Config {
    let text = r#"
        interface = "eth0"

        [pool.kv]
        check = { type = "http", port = 10001, interval = "100ms" }
        role = { leader = "/primary", replica = "/replica" }
        server = [
            { name = "n1", address = "10.0.0.11:8081" },
            { name = "n2", address = "10.0.0.12:8081" },
            { name = "n3", address = "10.0.0.13:8081" },
        ]

        [service]
        write = { listen = "10.0.0.100:8080", pool = "kv", route = "leader" }
        read = { listen = "10.0.0.100:8081", pool = "kv", route = "replicas" }
    "#;
    Config::parse(text).unwrap()
}
