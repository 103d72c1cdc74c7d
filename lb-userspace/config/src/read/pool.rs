//! Reads `[pool.NAME]`. Other modules read its servers and its subtables.

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use toml::Spanned;

use super::condition::read_extractor;
use super::server::ServerEntry;
use super::{check, discover, kubernetes, login, role, server, sessions};
use crate::base::name::PoolName;
use crate::model::{
    Advice, Check, CheckKind, Evidence, HostServers, IdentityCheck, Pool, UncheckedTimeout,
};
use crate::parser::fields::Fields;
use crate::parser::value;

/// Allowed values of `slow_start`.
const SLOW_START_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(1);

/// Allowed values of `dns_interval`.
const DNS_INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_hours(1);

/// A pool as far as it could be read, with the positions that `cross_checks` needs for its error
/// messages. Values that could not be read have their defaults.
pub(super) struct ParsedPool {
    pub(super) pool: Pool,
    pub(super) role_key: RoleTable,
    pub(super) has_system: bool,
    /// True if the file has a `role.max_lag` that does not merely raise the limit of its system.
    pub(super) has_own_max_lag: bool,
    /// True if `role.position` is a default of its system.
    pub(super) has_position_of_system: bool,
    /// The position of each server's address in the file, in the order of `pool.servers`.
    pub(super) address_spans: Vec<Range<usize>>,
}

/// Whether the pool has the key `role`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RoleTable {
    /// The pool has the key `role` or a misspelling of it. The value may be invalid.
    Given,
    /// The key does not exist.
    Absent,
}

fn read_identity(mut fields: Fields<'_>) -> IdentityCheck {
    let mut identity = IdentityCheck {
        cluster: read_extractor(&mut fields, "cluster"),
        cluster_name: read_extractor(&mut fields, "cluster_name"),
        cluster_size: read_extractor(&mut fields, "cluster_size"),
        server: read_extractor(&mut fields, "server"),
        expect: None,
    };
    let has_name = identity.cluster_name.is_some() || identity.cluster.is_some();
    identity.expect = fields.read("expect", |value| match crate::parser::value::text(value)? {
        _ if !has_name => Err("these servers report no name for their cluster; remove this key, or set identity.cluster_name; for Redis, set role.sentinel = \"NAME\"".to_owned()),
        "" => Err("the name is empty; write the name that `lb state` shows".to_owned()),
        name => Ok(name.to_owned()),
    });
    fields.report_unknown_keys();
    identity
}

fn read_advice(mut fields: Fields<'_>) -> Advice {
    let mut text = |key| fields.read(key, |value| value::text(value).map(str::to_owned));
    let advice = Advice {
        no_leader: text("no_leader"),
        unfit: text("unfit"),
        unknown_path: text("unknown_path"),
        lag_unit: text("lag_unit"),
    };
    fields.report_unknown_keys();
    advice
}

/// Reads one pool.
pub(super) fn read(name: PoolName, mut fields: Fields<'_>) -> ParsedPool {
    let role_key = if fields.has_similar_key("role") {
        RoleTable::Given
    } else {
        RoleTable::Absent
    };
    // `parser::systems` has expanded this key.
    let system = fields.value("system").map(Spanned::span);
    let span_in_role = |key| Some(fields.peek("role")?.get_ref().get(key)?.span());
    // The keys of a system have the position of its name.
    let has_own_max_lag = span_in_role("max_lag").is_some_and(|span| Some(span) != system);
    let has_position_of_system = system.is_some() && span_in_role("position") == system;
    let has_unchecked_timeout = fields
        .peek("check")
        .is_some_and(|check| check.get_ref().get("unchecked_timeout").is_some());
    let mut check = match fields.table("check", format!("check of pool \"{name}\"")) {
        Some(check) => check::read(check, role_key),
        None => Check::with_defaults(CheckKind::CONNECT),
    };
    let login = fields.table("login", format!("login of pool \"{name}\""));
    check.login = login.map(|login| login::read(login, &check));
    let role = fields.table("role", format!("role of pool \"{name}\""));
    let role = role.and_then(|role| role::read(role, &check));
    // A replaced Raft leader has no majority, so it acknowledges no write.
    let is_raft = role
        .as_ref()
        .is_some_and(|it| it.evidence == Evidence::Raft);
    if is_raft && !has_unchecked_timeout {
        check.unchecked_timeout = UncheckedTimeout::Off;
    }
    let identity = fields.table("identity", format!("identity of pool \"{name}\""));
    let identity = identity.map(|identity| read_identity(identity));
    let sessions = fields.table("sessions", format!("sessions of pool \"{name}\""));
    let sessions = sessions.and_then(sessions::read);
    let advice = fields.table("advice", format!("advice of pool \"{name}\""));
    let advice = advice.map(read_advice).unwrap_or_default();
    let send_proxy = fields.read("send_proxy", value::word);
    let slow_start = fields.read("slow_start", value::duration(SLOW_START_RANGE));
    let dns_interval = fields.read("dns_interval", value::duration(DNS_INTERVAL_RANGE));
    let dns_answers = fields.read("dns_answers", value::word);
    let port = fields.read("port", value::port);
    let kubernetes = kubernetes::read(&mut fields, port);
    let (discover, entries) = if fields.peek("kubernetes").is_some() {
        (None, Vec::new())
    } else {
        let discover = fields.table("discover", format!("discover of pool \"{name}\""));
        let discover = discover.and_then(|discover| discover::read(discover, &check));
        (discover, server::read(&mut fields, &check, port))
    };
    fields.report_unknown_keys();
    let (mut servers, mut address_spans, mut host_servers) = (Vec::new(), Vec::new(), Vec::new());
    for entry in entries {
        match entry {
            ServerEntry::Address(server, address_span) => {
                servers.push(server);
                address_spans.push(address_span);
            }
            ServerEntry::Host(host_entry) => host_servers.push(HostServers {
                position: servers.len(),
                ..host_entry
            }),
        }
    }
    ParsedPool {
        pool: Pool {
            name,
            check,
            role,
            identity,
            sessions,
            send_proxy,
            slow_start,
            dns_interval: dns_interval.unwrap_or(Pool::DNS_INTERVAL),
            dns_answers: dns_answers.unwrap_or_default(),
            discover,
            kubernetes,
            servers,
            host_servers,
            advice,
        },
        role_key,
        has_system: system.is_some(),
        has_own_max_lag,
        has_position_of_system,
        address_spans,
    }
}
