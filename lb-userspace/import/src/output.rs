//! Writes an imported configuration as `lb.toml`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use lb_config::print::duration;
use lb_config::text::{is_unprintable, parse_hex};
use lb_config::toml_text::{format_sections, quote_key, to_table};
use lb_config::{CheckKind, Condition, Log, Pattern, Vips};
use serde::Serialize;
use toml::{Table, toml};

use super::ImportOptions;
use super::files::Files;
use super::model::{Check, CheckRequest, Note, Pool, Role, RoleQuery, Server, SourceConfig};
use super::server_protocols::{self, PATRONI_PORT};

/// MongoDB's command `hello`, and parts of its response. `lb-userspace/examples/mongodb.toml`
/// explains the bytes.
const HELLO: &str = "340000000100000000000000dd07000000000000001f0000001068656c6c6f000100000002246462000600000061646d696e0000";
const HELLO_OK: &str = "016f6b00000000000000f03f";

/// The keys that do not belong to a pool or service.
#[derive(Serialize)]
struct GeneralKeys<'a> {
    #[serde(rename = "interface")]
    interfaces: &'a [String],
    cgroup: Option<&'static str>,
    vips: Option<Vips>,
    snat: BTreeMap<&'static str, &'a [IpAddr]>,
    log: Option<&'a Log>,
}

#[derive(Serialize)]
struct PoolKeys<'a> {
    #[serde(serialize_with = "duration")]
    slow_start: Option<Duration>,
    check: Table,
    role: Table,
    #[serde(rename = "server")]
    servers: &'a [Server],
}

/// Returns the text of the `lb.toml`, with a comment for each note.
pub(super) fn write(files: &Files, source: &SourceConfig, options: &ImportOptions) -> String {
    let name = files.describe().replace(is_unprintable, "");
    let heading = format!(
        "# Converted from {name} by `lb import`. `!` marks what clients or servers notice.\n"
    );
    let pools = source.pools.iter().map(|pool| pool.line);
    let services = source.services.iter().map(|service| service.line);
    let sections: BTreeSet<usize> = pools.chain(services).collect();
    // Notes without a pool or service have the key `None`.
    let mut notes: BTreeMap<Option<usize>, Vec<&Note>> = BTreeMap::new();
    for note in source.notes.all() {
        let section = source.section_of(note.line);
        let section = section.filter(|line| sections.contains(line));
        notes.entry(section).or_default().push(note);
    }
    let mut take_notes =
        |section| format_notes(files, notes.remove(&section).into_iter().flatten());
    let mut text = vec![heading + &take_notes(None)];
    // Local clients do not need a network interface.
    let needs_interface = source.serves_remote_clients || !source.serves_local_clients;
    if needs_interface && options.interfaces.is_empty() {
        let fix = "# Set the network interface here, or with `lb run --interface`.\n\
                   # interface = \"eth0\"\n";
        text.push(fix.to_owned());
    }
    let keys = GeneralKeys {
        interfaces: if needs_interface {
            &options.interfaces
        } else {
            &[]
        },
        cgroup: source.serves_local_clients.then_some("/"),
        vips: source.has_external_vips.then_some(Vips::External),
        snat: [("addresses", &source.snat_addresses[..])].into(),
        log: source.log.as_ref(),
    };
    text.push(format_sections("", &to_table(&keys)));

    for pool in &source.pools {
        let name = format!("pool.{}", quote_key(&pool.name));
        text.push(take_notes(Some(pool.line)) + &format_sections(&name, &pool_keys(pool)));
    }
    for service in &source.services {
        let name = format!("service.{}", quote_key(&service.name));
        let mut keys = to_table(service);
        if service.last_port != service.listen.port() {
            keys["listen"] = format!("{}-{}", service.listen, service.last_port).into();
        }
        text.push(take_notes(Some(service.line)) + &format_sections(&name, &keys));
    }
    text.retain(|part| !part.is_empty());
    text.join("\n")
}

fn format_notes<'a>(files: &Files, notes: impl Iterator<Item = &'a Note>) -> String {
    let lines = notes.map(|note| {
        let marker = if note.is_warning { "! " } else { "" };
        let line = files.describe_line(note.line);
        let text = format!("{marker}{line}, {}: {}", note.directive, note.reason);
        format!("# {}\n", text.replace(is_unprintable, " ").trim_end())
    });
    lines.collect()
}

fn pool_keys(pool: &Pool) -> Table {
    let (kind, role) = match &pool.check.request {
        CheckRequest::Health(kind) => (kind.clone(), Table::new()),
        CheckRequest::Role { kind, .. } => role_check(kind, &pool.check),
    };
    let mut check = to_table(&kind);
    // Omit the defaults.
    let defaults = to_table(&CheckKind::http_get(None));
    check.retain(|key, value| key == "type" || defaults.get(key) != Some(value));
    check.extend(to_table(&pool.check));
    to_table(&PoolKeys {
        slow_start: pool.slow_start,
        check,
        role,
        servers: &pool.servers,
    })
}

/// Returns the health check and the table `role`.
fn role_check(kind: &RoleQuery, check: &Check) -> (CheckKind, Table) {
    match kind {
        RoleQuery::Pages { leader, replica } => {
            let leader = leader.as_deref().unwrap_or("/primary");
            let replica = replica.as_deref().unwrap_or("/replica");
            let role = match check.port {
                Some(PATRONI_PORT) => patroni_role(leader, replica),
                _ => toml! {
                    leader = leader
                    replica = replica
                },
            };
            (CheckKind::http_get(None), role)
        }
        RoleQuery::Answer {
            server,
            send,
            leader,
            replica,
        } => {
            let leader = leader
                .clone()
                .unwrap_or_else(|| server.pattern(Role::Leader));
            let replica = replica
                .clone()
                .unwrap_or_else(|| server.pattern(Role::Replica));
            let either_role = server_protocols::any_of(&[leader.clone(), replica.clone()]);
            let conditions = [("leader", leader), ("replica", replica)];
            let conditions = conditions.map(|(role, pattern)| {
                let condition = to_table(&Condition::Contains(pattern));
                (role.to_owned(), condition.into())
            });
            let send = send.clone();
            (
                CheckKind::Tcp {
                    send,
                    expect: either_role,
                },
                conditions.into_iter().collect(),
            )
        }
        RoleQuery::Mongo => {
            let bytes = |digits| parse_hex(digits).unwrap_or_default();
            let role = toml! {
                leader = { hex = "0869735772697461626c655072696d6172790001" }
                replica = { hex = "087365636f6e646172790001" }
                term = { hex = "07656c656374696f6e4964007fffffff" }
            };
            let kind = CheckKind::Tcp {
                send: bytes(HELLO),
                expect: Some(Pattern::Bytes(bytes(HELLO_OK))),
            };
            (kind, role)
        }
    }
}

/// Returns the table `role` for servers that Patroni manages. During a promotion, `/primary`
/// returns 200 before PostgreSQL accepts writes. Only the field `role` in the response shows
/// whether the promotion has finished.
fn patroni_role(leader: &str, replica: &str) -> Table {
    let mut roles = vec!["primary", "master"];
    if leader.starts_with("/leader") {
        // The leader of a standby cluster also returns 200 for this path.
        roles.push("standby_leader");
    }
    toml! {
        leader = { path = leader, pointer = "/role", equals = roles }
        replica = replica
        term = "/timeline"
    }
}
