//! Digests of the parts of a configuration that must be equal on all balancers of `[peers]`.
//!
//! They cover the defaults, too, so only those of the same release can be compared.

use std::collections::BTreeMap;

use toml::{Table, Value};

use super::print::hide_secrets;
use super::{ActiveBalancers, Algorithm, Config, Secrets};

/// The top-level keys that are compared, besides pools and services. All other keys only describe
/// the host.
const SHARED_KEYS: [&str; 5] = ["vips", "limits", "timeouts", "snat", "peers"];

/// Keys with the path of a file. Each host can have its own certificates and credentials.
const FILE_KEYS: [&str; 8] = [
    "ca_file",
    "certificate",
    "client_crl_file",
    "file",
    "key",
    "key_file",
    "password_file",
    "token_file",
];

impl Config {
    /// Returns a digest for each part, such as `pool.kv`. Secrets are left out, because a weak
    /// password could be guessed from its digest.
    pub fn digests(&self) -> BTreeMap<String, u64> {
        let mut config = self.clone();
        // The order of the balancers only assigns the source addresses of active balancers.
        let peers = config.peers.as_mut();
        if let Some(peers) = peers.filter(|peers| peers.active == ActiveBalancers::One) {
            peers.balancers.sort();
        }
        // A file that names the default agrees with one that leaves it out.
        for service in config.services.values_mut() {
            service.local_clients = Some(self.local_path(service));
        }
        let file = config.to_toml_table();
        let mut digests = BTreeMap::new();
        let mut add = |name: String, value: Option<Value>, secrets: &Secrets| {
            let mut table = Table::from_iter(value.map(|value| ("part".to_owned(), value)));
            hide_secrets(&mut table, secrets);
            remove_files(&mut table);
            digests.insert(name, fnv1a(&table.to_string()));
        };
        let part = |kind: &str, name: &str| file.get(kind)?.get(name).cloned();
        for key in SHARED_KEYS {
            add(key.to_owned(), file.get(key).cloned(), &Secrets::default());
        }
        for name in self.services.keys() {
            let service = part("service", name.as_str());
            add(format!("service.{name}"), service, &Secrets::default());
        }
        for (name, pool) in &self.pools {
            let mut services = self.services.values();
            let needs_order = services
                .any(|service| service.pool == *name && service.algorithm == Algorithm::First);
            let mut keys = part("pool", name.as_str());
            let servers = keys.as_mut().and_then(|keys| keys.get_mut("server"));
            if let Some(servers) = servers
                .and_then(Value::as_array_mut)
                .filter(|_| !needs_order)
            {
                servers.sort_by_cached_key(|server| server.get("name").map(Value::to_string));
            }
            add(format!("pool.{name}"), keys, &pool.check.variables);
        }
        digests
    }
}

fn remove_files(table: &mut Table) {
    // Its path may differ, but all balancers must agree on whether clients need a certificate.
    if let Some(path @ Value::String(_)) = table.get_mut("client_ca_file") {
        *path = true.into();
    }
    // This key changes no behaviour, and a peer of an earlier release cannot have it.
    table.remove("has_no_rights");
    table.retain(|key, value| {
        !(FILE_KEYS.contains(&key) && value.as_str().is_some_and(|path| path.starts_with('/')))
    });
    let inner = table.iter_mut();
    let inner = inner.filter_map(|(_, value)| value.as_table_mut());
    inner.for_each(remove_files);
}

/// Returns the FNV-1a hash, which is the same in every build, unlike the hash of `std`.
fn fnv1a(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"
        interface = "eth0"
        vips = "external"
        peers = { balancers = ["10.0.0.5", "10.0.0.6"], key_file = "/etc/lb/key" }
        [pool.p]
        check = { type = "tcp", send = "AUTH secret1", expect = "OK" }
        server = [{ name = "a", address = "10.0.0.1:80" }, { name = "b", address = "10.0.0.2:80" }]
        [service.s]
        listen = "10.0.0.9:80"
        pool = "p"
        route = "any"
    "#;

    fn differences(file: &str, from: &str, to: &str) -> Vec<String> {
        assert!(file.contains(from));
        let digests = |text: &str| Config::parse(text).unwrap().digests();
        let (old, mut new) = (digests(file), digests(&file.replace(from, to)));
        new.retain(|name, digest| old.get(name) != Some(digest));
        new.into_keys().collect()
    }

    #[test]
    fn only_settings_that_matter_to_clients_are_compared() {
        let a = r#"{ name = "a", address = "10.0.0.1:80" }"#;
        let b = r#"{ name = "b", address = "10.0.0.2:80" }"#;
        let (in_order, swapped) = (format!("{a}, {b}"), format!("{b}, {a}"));
        for (from, to, expected) in [
            ("\"eth0\"", "\"ens3\" # comment\nhook = \"tc\"", &[][..]),
            ("/etc/lb/key", "/run/key", &[]),
            (
                r#""10.0.0.5", "10.0.0.6""#,
                r#""10.0.0.6", "10.0.0.5""#,
                &[],
            ),
            ("secret1", "secret2", &[]),
            ("\"any\"", "\"any\"\nretries = 3", &[]),
            (&in_order, &swapped, &[]),
            ("\"any\"", "\"any\"\nretries = 1", &["service.s"]),
            ("10.0.0.2:80", "10.0.0.2:81", &["pool.p"]),
            ("\"OK\"", "\"OK\", space_failures = true", &["pool.p"]),
            ("\"any\"", "\"any\"\nquiet_time = \"50ms\"", &["service.s"]),
            ("10.0.0.6", "10.0.0.7", &["peers"]),
        ] {
            assert_eq!(differences(FILE, from, to), expected, "{to}");
        }
        let first = format!("{FILE}algorithm = \"first\"");
        assert_eq!(differences(&first, &in_order, &swapped), ["pool.p"]);
    }

    #[test]
    fn the_rules_for_tls_are_compared_but_not_its_files() {
        let file = format!(
            "{FILE}mode = 'http'
            tls = {{ certificate = '/a/port', key = '/a/key', client_ca_file = '/a/clients' }}
            server_tls = {{ ca_file = '/a/ca', certificate = '/a/own' }}"
        );
        assert_eq!(differences(&file, "'/a/", "'/b/"), [""; 0]);
        let file = file.replace(", certificate = '/a/own'", "");
        for (from, to) in [
            (", client_ca_file = '/a/clients'", ""),
            ("key = '/a/key'", "alpn = 'h2'"),
            ("ca_file = '/a/ca'", "verify = false"),
            ("{ ca_file = '/a/ca' }", "false"),
        ] {
            assert_eq!(differences(&file, from, to), ["service.s"], "{from}");
        }
    }

    #[test]
    fn settings_for_readers_and_kept_connections_are_compared() {
        let file = r#"
            [pool.p]
            system = "patroni"
            server = "10.0.0.1"
            check.keep_alive = true
            [service.s]
            listen = "10.0.0.9:80"
            pool = "p"
            route = "replicas"
            on_change = "move"
        "#;
        for (from, to, expected) in [
            ("\"move\"", "\"move-idle\"", "service.s"),
            ("keep_alive = true", "keep_alive = false", "pool.p"),
            ("check.", "sessions = false\ncheck.", "pool.p"),
        ] {
            assert_eq!(differences(file, from, to), [expected], "{to}");
        }
    }
}
