//! The systems that `lb` knows, such as Patroni or Redis. Each one is a file in the folder `systems`
//! with defaults for the keys of a pool and of its services.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use super::CheckType;

/// The name and the text of each file in `systems`.
const FILES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/systems.rs"));

static BUILT_IN: LazyLock<Vec<System>> = LazyLock::new(|| {
    let parse = |&(name, text): &(&str, &'static str)| {
        System::parse(name, text.into()).expect("a test parses all systems")
    };
    FILES.iter().map(parse).collect()
});

/// A system.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct System {
    /// The value of the key `system`.
    #[serde(skip)]
    pub name: String,
    /// The text of its file.
    #[serde(skip)]
    pub text: Cow<'static, str>,
    /// Its name in messages.
    #[serde(default)]
    pub title: String,
    /// Other values of the key `system`.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// Defaults for the keys of the pool.
    pub pool: Table,
    /// Defaults for the keys of the pool's services.
    #[serde(default)]
    pub service: Table,
    /// Further defaults for the services in the mode `http`.
    #[serde(default)]
    pub http: Table,
    /// Defaults for the keys of `server_tls`, in the services that have it.
    #[serde(default)]
    pub server_tls: Table,
    /// Further defaults for the services with a route. The key `route` replaces that route.
    #[serde(default)]
    pub route: BTreeMap<String, Table>,
    /// What `lb init` needs to know.
    #[serde(default)]
    pub init: InitHints,
}

/// The parts of messages that depend on the system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Advice {
    /// What to do if no server claims to lead.
    pub no_leader: Option<String>,
    /// Why a server may answer, and still fail its check.
    pub unfit: Option<String>,
    /// What to do after the status 404.
    pub unknown_path: Option<String>,
    /// The unit of the lag, such as `bytes`.
    pub lag_unit: Option<String>,
}

impl Advice {
    /// Returns true if no key is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns a lag with its unit, if that is known.
    pub fn lag(&self, lag: u64) -> String {
        match self.lag_unit.as_deref() {
            Some("bytes") if lag >= 10_000_000 => format!("{} MB", lag / 1_000_000),
            Some(unit) => format!("{lag} {unit}"),
            None => lag.to_string(),
        }
    }
}

/// How `lb init` recognizes a system, and what it tells the operator. In the texts, `{user}` is the
/// user of the checks, `{source}` the address that the servers see, and `{source_prefix}` this
/// address as a network. `{grant}` stands for that text.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct InitHints {
    /// If a host runs several systems, the one with the lowest rank is selected: a database comes
    /// before the store that its cluster manager uses.
    pub rank: u32,
    /// A port that distinguishes the system from another one with the same protocol.
    pub open_port: Option<u16>,
    /// The usual port with TLS, if it is not the system's `port`.
    pub tls_port: Option<u16>,
    /// For a system without a member list: a single host has this many nodes. Their ports and check
    /// ports are numbered from the defaults.
    pub nodes_on_one_host: Option<u16>,
    /// For a system that is only known by its paths: a special case of it, whose check ports are also
    /// tried.
    pub generalizes: Option<String>,
    /// Values of `discover` for a list that the servers may have. The first one that works is used.
    pub optional_lists: Vec<Table>,
    /// True if replicas forward writes to the leader.
    pub forwards_writes: bool,
    /// True if followers answer a read with current data by default, and do not just forward it.
    pub has_current_followers: bool,
    /// A command with which the system's own client tries the port with TLS at `{url}`. The part in
    /// square brackets is left out unless the clients need a certificate.
    pub https_command: Option<String>,
    /// A setting with which the servers restrict their clients by address.
    pub client_list: Option<ClientList>,
    /// True if the checks always log in.
    pub needs_login: bool,
    /// True if a login is a token, and not a user with a password.
    pub uses_token: bool,
    /// How to prepare the servers for the login.
    pub setup: Option<String>,
    /// What the user needs to see which sessions are idle.
    pub grant: Option<String>,
    /// What else the operator must know.
    pub note: Option<String>,
    /// How to find members that `discover` cannot follow.
    pub members: Option<MemberSearch>,
    /// How to find the leader from a host that only monitors the cluster, such as a Sentinel.
    pub monitor: Option<MemberSearch>,
    /// Patterns in the answer to a check for which `lb` is not suitable, each with the reason.
    pub unsupported: BTreeMap<String, String>,
}

/// Where a server shows the networks that it admits.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientList {
    /// The name of the server's setting.
    pub setting: String,
    /// A page with JSON, at the port of the checks.
    pub path: String,
    /// The place of the list in that page.
    pub pointer: String,
}

/// A request for other members of the cluster.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberSearch {
    /// As in `discover`.
    pub query: Option<Value>,
    /// As in `discover`.
    pub path: Option<String>,
    /// As in `discover`.
    pub port: Option<u16>,
    /// As in `discover`.
    pub regex: String,
}

impl MemberSearch {
    /// Returns the request as the table `discover` of a pool.
    pub fn to_discover(&self) -> Table {
        let keys = [
            ("query", self.query.clone()),
            ("path", self.path.clone().map(Value::from)),
            ("port", self.port.map(|port| i64::from(port).into())),
            ("regex", Some(self.regex.clone().into())),
            ("address", Some("{}".into())),
            ("members", Some("running".into())),
            ("interval", Some("5s".into())),
        ];
        let keys = keys.into_iter();
        keys.filter_map(|(key, value)| Some((key.to_owned(), value?)))
            .collect()
    }
}

impl System {
    /// Returns the built-in systems, sorted by name.
    pub fn all() -> &'static [Self] {
        &BUILT_IN
    }

    /// Returns the built-in system with this name or alias.
    pub fn find(name: &str) -> Option<&'static Self> {
        let has_name = |system: &&Self| {
            system.name == name || system.aliases.iter().any(|alias| alias == name)
        };
        Self::all().iter().find(has_name)
    }

    /// Parses the file of a system. Its defaults are validated in the pools that use them.
    ///
    /// # Errors
    /// The text is not TOML, or has unknown keys.
    pub fn parse(name: &str, text: Cow<'static, str>) -> Result<Self, toml::de::Error> {
        let system = toml::from_str(&text)?;
        Ok(Self {
            name: name.to_owned(),
            text,
            ..system
        })
    }

    /// Returns the default of a key of the pool, such as `["check", "port"]`.
    pub fn pool_default(&self, keys: &[&str]) -> Option<&Value> {
        let (first, rest) = keys.split_first()?;
        let mut rest = rest.iter();
        rest.try_fold(self.pool.get(*first)?, |table, key| table.get(key))
    }

    /// Returns true for a system that is only known by its paths, such as a Raft service of one's own.
    pub const fn is_generic(&self) -> bool {
        self.init.generalizes.is_some()
    }

    /// Returns the default of `role.leader`, if that is a path.
    pub fn leader_path(&self) -> Option<&str> {
        self.pool_default(&["role", "leader"])?.as_str()
    }

    /// Returns the default of `check.type`.
    pub fn check_type(&self) -> CheckType {
        let word = self.pool_default(&["check", "type"]).cloned();
        let check_type = word.and_then(|word| word.try_into().ok());
        check_type.unwrap_or(CheckType::Tcp)
    }

    /// Returns the default port for clients.
    pub fn port(&self) -> Option<u16> {
        self.pool_default(&["port"])?.as_integer()?.try_into().ok()
    }

    /// Returns the check port of a node, if the system numbers its ports and `port` is one of them.
    pub fn numbered_check_port(&self, port: u16) -> Option<u16> {
        const NODES_MAX: u16 = 9;
        if let Some(special) = &self.init.generalizes {
            return Self::find(special)?.numbered_check_port(port);
        }
        self.init.nodes_on_one_host?;
        let offset = port
            .checked_sub(self.port()?)
            .filter(|&offset| offset < NODES_MAX)?;
        self.check_port()?.checked_add(offset)
    }

    /// Returns the default port for health checks, if it differs from the port for clients.
    pub fn check_port(&self) -> Option<u16> {
        let port = self.pool_default(&["check", "port"])?;
        port.as_integer()?.try_into().ok()
    }
}
