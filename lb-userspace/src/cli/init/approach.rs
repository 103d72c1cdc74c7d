//! The settings with which the servers of a cluster are asked.

use std::time::Duration;

use lb_checks::probe::inspect::Inspector;
use lb_config::toml_text::to_table;
use lb_config::{Endpoint, Origin, Pool, System};
use toml::{Table, Value, toml};

use super::keys::{certificate_keys, check_keys, login_keys};
use super::server_line::Resolved;
use super::target::{AccessOptions, Target};

/// Time for each connection and each check.
pub(super) const TIMEOUT: Duration = Duration::from_secs(3);

/// How the servers of a cluster are asked.
#[derive(Clone, Debug)]
pub(super) struct Approach {
    pub system: &'static System,
    /// The keys that replace those of the system.
    pub keys: Table,
}

impl Approach {
    /// Returns an approach without a password or token, which accepts any certificate.
    pub fn anonymous(system: &'static System, tls: Option<bool>, target: &Target) -> Self {
        let access = AccessOptions {
            grpc_service: target.access.grpc_service.clone(),
            ..AccessOptions::default()
        };
        let mut check = check_keys(system, tls, &access);
        if tls == Some(true) {
            let mut keys = certificate_keys(&target.access);
            keys.verify = Some(false);
            check.insert("tls".to_owned(), to_table(&keys).into());
        }
        Self::of_tables(system, [("check", check), ("role", target.role_keys())])
    }

    /// Like [`Self::anonymous`] with TLS, but also without the certificate of the checks.
    pub fn without_certificate(system: &'static System, target: &Target) -> Self {
        let mut target = target.clone();
        (target.access.cert_file, target.access.key_file) = (None, None);
        Self::anonymous(system, Some(true), &target)
    }

    /// Returns the approach of the agent.
    pub fn with_access(system: &'static System, tls: Option<bool>, target: &Target) -> Self {
        let tables = [
            ("check", check_keys(system, tls, &target.access)),
            ("login", login_keys(&target.access)),
            ("role", target.role_keys()),
        ];
        Self::of_tables(system, tables)
    }

    fn of_tables<const N: usize>(system: &'static System, tables: [(&str, Table); N]) -> Self {
        let tables = tables.into_iter().filter(|(_, table)| !table.is_empty());
        let keys = tables.map(|(key, table)| (key.to_owned(), table.into()));
        Self {
            system,
            keys: keys.collect(),
        }
    }

    /// Returns this approach with another value for a key of the pool.
    pub fn with(&self, key: &str, value: impl Into<Value>) -> Self {
        let mut approach = self.clone();
        approach.keys.insert(key.to_owned(), value.into());
        approach
    }

    /// Returns this approach with further keys in `check`.
    pub fn with_check_keys(&self, keys: Table) -> Self {
        let check = self.keys.get("check").and_then(Value::as_table);
        let mut check = check.cloned().unwrap_or_default();
        check.extend(keys);
        self.with("check", check)
    }

    /// Returns a pool that only has `server`.
    pub fn pool(&self, server: &Resolved) -> Result<Pool, String> {
        let timeout = humantime::format_duration(TIMEOUT).to_string();
        let mut check = toml! { service_port = false timeout = timeout };
        if let Some(port) = server.line.check_port {
            check.insert("port".to_owned(), i64::from(port).into());
        }
        let mut keys = self.with_check_keys(check).keys;
        keys.insert("system".to_owned(), self.system.name.as_str().into());
        keys.insert("server".to_owned(), server.address.to_string().into());
        let mut pool = Pool::from_keys("db", keys).map_err(|problems| {
            let messages = problems.into_iter().map(|problem| problem.message);
            Vec::from_iter(messages).join("; ")
        })?;
        if let Endpoint::Host(host) = &server.line.address {
            // The certificate must have this name.
            pool.servers[0].host = Some(host.clone());
        }
        if !server.is_identified {
            pool.servers[0].origin = Origin::Discovered;
        }
        Ok(pool)
    }

    /// Returns an inspector for `server`.
    pub fn inspector(&self, server: &Resolved) -> Result<Inspector, String> {
        let pool = self.pool(server)?;
        Ok(Inspector::new(&pool, &pool.servers[0]))
    }
}
