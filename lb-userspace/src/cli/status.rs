//! `lb status`: prints services, servers, roles, last checks and problems.

use std::io::{self, Write};

use lb_api::{
    CheckStatus, Concern, DrainingStatus, FateStatus, HandshakeCounts, MissingConnections,
    PeerStatus, PoolStatus, ServerState, ServerStatus, ServiceStatus, Status, Urgency, path,
    printable, service_label,
};

use super::color::Severity;
use super::starting::wait_for_socket;
use super::stats::{add_requests, print_connection_log};
use super::table::{Table, duration, or_dash, wrap_for_terminal};
use super::watch::Watch;
use super::{Connection, Failure, last_minute};

/// The arguments of `lb status`.
#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    watch: Watch,
    #[command(flatten)]
    connection: Connection,
}

/// Maximum number of targets in a cell. `--json` has all of them.
const TARGETS_SHOWN: usize = 5;

/// Within this time after the start, a service may still wait for its first checks.
const START_MS: u64 = 5000;

pub(super) fn execute(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let Arguments { watch, connection } = arguments;
    let connection = Connection {
        socket: wait_for_socket(connection.socket.clone()),
        ..*connection
    };
    watch.run(connection.json, out, |out| {
        connection.show(path::STATUS, out, print)
    })
}

pub(super) fn print(status: &Status, out: &mut dyn Write) -> io::Result<()> {
    let Status {
        version,
        interface: _,
        cgroup: _,
        config_file: _,
        has_haproxy_admin: _,
        hook: _,
        pid,
        uptime_ms,
        services: _,
        pools,
        draining,
        resetting: _,
        moving: _,
        fates,
        overrides,
        log_trouble,
        reload_error: _,
        uses_last_valid_file,
        connection_log,
        delay_ms: _,
        problems,
        host_concerns,
        table_full,
        proxied,
        concerns,
        peer: _,
        peers: _,
        standing: _,
        proxied_at_vips: _,
        tls,
    } = status;
    // Everything below describes another file than the operator expects.
    let first = status.unused_file().filter(|_| *uses_last_valid_file);
    if let Some(concern) = &first {
        print_concern(concern, out)?;
    }
    let uptime = duration(*uptime_ms);
    let attachment = status.attachment();
    write!(out, "lb {version} on {attachment}, pid {pid}, up {uptime}")?;
    let urgent = concerns
        .iter()
        .find(|concern| concern.urgency == Urgency::Now);
    let is_starting = *uptime_ms < START_MS && status.servers().any(|(_, it)| it.check.is_none());
    let state = match (status.failed_feature(), urgent) {
        (Some(_), _) => Some("not ready"),
        (None, Some(_)) if is_starting => Some("starting"),
        (None, urgent) => urgent.map(|_| "failing"),
    };
    if let Some(state) = state {
        write!(out, ", {}", Severity::Bad.paint(state))?;
    }
    // If this host is the cause, the state of the servers would be taken for it.
    let is_host_fine = problems.is_empty() && status.failed_feature().is_none();
    if let Some(headline) = status.headline().filter(|_| is_host_fine && !is_starting) {
        write!(out, ": {}", Severity::Warning.paint(&headline))?;
    }
    writeln!(out)?;
    let uneven = Vec::from_iter(status.uneven_loads());
    for concern in concerns
        .iter()
        .filter(|&concern| first.as_ref().is_none_or(|it| it.what != concern.what))
        // The other notes are already visible in the tables.
        .filter(|concern| {
            concern.urgency != Urgency::Note
                || host_concerns.contains(concern)
                || uneven.contains(concern)
        })
    {
        print_concern(concern, out)?;
    }
    if let Some(error) = log_trouble {
        writeln!(out, "agent log: {error}")?;
    }
    print_connection_log(connection_log.as_ref(), out)?;
    match proxied {
        0 => {}
        1 => writeln!(out, "1 connection is proxied: it ends if this host fails")?,
        _ => writeln!(
            out,
            "{proxied} connections are proxied: they end if this host fails"
        )?,
    }
    for peer in status.peers.iter().filter(|peer| peer.connected) {
        print_peer(peer, out)?;
    }
    writeln!(out)?;
    print_services(&status.merged_services(), *table_full, out)?;
    if status.services.iter().any(|it| it.requests.is_some()) {
        writeln!(out)?;
        let services = status.services.iter().filter(|it| it.requests.is_some());
        let table = Table::new(services).left("SERVICE", |service| service.name.to_string());
        add_requests(table, |service| service.requests, true).print(out)?;
    }
    last_minute::print(status, out)?;
    if !tls.handshakes.is_empty() {
        writeln!(out)?;
        print_handshakes(&tls.handshakes, out)?;
    }
    for pool in pools {
        writeln!(out)?;
        print_pool(pool, concerns, out)?;
    }
    if !fates.is_empty() {
        writeln!(out)?;
        print_fates(fates, out)?;
    }
    if !draining.is_empty() {
        writeln!(out)?;
        print_draining(draining, out)?;
    }
    if !overrides.is_empty() {
        writeln!(out)?;
        writeln!(out, "overrides")?;
        Table::new(overrides)
            .left("SERVER", |server_override| {
                format!("{}/{}", server_override.pool, server_override.server)
            })
            .left("OVERRIDE", |server_override| {
                server_override.what.clone().unwrap_or_default()
            })
            .print(out)?;
    }
    Ok(())
}

pub(super) fn print_concern(concern: &Concern, out: &mut dyn Write) -> io::Result<()> {
    let (word, severity) = match concern.urgency {
        Urgency::Now => ("problem", Severity::Bad),
        Urgency::Soon => ("warning", Severity::Warning),
        Urgency::Note => ("note", Severity::Warning),
    };
    let text = format!("{word}: {} {}", concern.what, concern.mend);
    writeln!(
        out,
        "{}",
        severity.paint(&wrap_for_terminal(&printable(&text)))
    )
}

/// Prints how many connections would survive a failure of this host, and why the rest would not.
fn print_peer(peer: &PeerStatus, out: &mut dyn Write) -> io::Result<()> {
    let PeerStatus {
        address,
        updated_ms,
        connections,
        replicated,
        missing,
        ..
    } = peer;
    let updated = updated_ms.map(|ms| format!("updated {} ago; ", duration(ms)));
    let updated = updated.unwrap_or_default();
    writeln!(
        out,
        "peer {address}: {updated}{replicated} of {connections} connections would survive a \
         failure of this host"
    )?;
    for MissingConnections {
        reason,
        connections,
    } in missing
    {
        writeln!(out, "  {connections} would not: {}", printable(reason))?;
    }
    Ok(())
}

/// Prints the servers that have connections and get no new ones.
fn print_fates(fates: &[FateStatus], out: &mut dyn Write) -> io::Result<()> {
    writeln!(out, "open connections")?;
    Table::new(fates)
        .left("SERVICE", |target| {
            service_label(&target.service, target.is_for_reads)
        })
        .left("SERVER", |target| target.server.to_string())
        .right("OPEN", |target| target.connections.to_string())
        .right("ROW", |target| target.row.to_string())
        .left("CAUSE", |target| printable(&target.cause))
        .left("CONNECTIONS", |target| printable(&target.fate))
        .print(out)
}

/// Prints the handshakes with the clients of each service, and with each of its servers.
fn print_handshakes(handshakes: &[HandshakeCounts], out: &mut dyn Write) -> io::Result<()> {
    writeln!(out, "TLS handshakes")?;
    Table::new(handshakes)
        .left("SERVICE", |counts| counts.service.to_string())
        .left("WITH", |counts| match &counts.server {
            Some(server) => format!("server {server}"),
            None => "clients".to_owned(),
        })
        .right("COMPLETED", |counts| counts.completed.to_string())
        .left("FAILED", |counts| {
            let failed = counts
                .failed
                .iter()
                .map(|(cause, count)| format!("{count} {cause}"));
            match counts.failed.is_empty() {
                true => "0".to_owned(),
                false => Vec::from_iter(failed).join(", "),
            }
        })
        .print(out)
}

/// Prints the servers with connections that will be reset.
fn print_draining(draining: &[DrainingStatus], out: &mut dyn Write) -> io::Result<()> {
    writeln!(out, "draining")?;
    Table::new(draining)
        .left("SERVICE", |target| {
            service_label(&target.service, target.is_for_reads)
        })
        .left("SERVER", |target| target.server.to_string())
        .left("ADDRESS", |target| target.address.to_string())
        .right("OPEN", |target| target.connections.to_string())
        .right("RESET-IN", |target| duration(target.reset_in_ms))
        .left("WAITS-FOR", |target| {
            target.sessions.describe(target.connections)
        })
        .print(out)
}

fn print_services(
    services: &[ServiceStatus],
    table_is_full: bool,
    out: &mut dyn Write,
) -> io::Result<()> {
    let mut table = Table::new(services)
        .left("SERVICE", |service| service.name.to_string())
        .left("LISTEN", |service| service.listen.to_string())
        .left("ROUTE", |service| service.route.to_string())
        .left("POOL", |service| service.pool.to_string())
        .state("STATE", |service| {
            service.state.label(table_is_full).to_owned()
        })
        .right("OPEN", |service| service.connections.to_string());
    if services.iter().any(|service| service.queue.is_some()) {
        table = table.right("WAITING", waiting);
    }
    table
        .left("TARGETS", |service| service.describe_targets(TARGETS_SHOWN))
        .print(out)
}

/// Formats the number of waiting connections and the longest waiting time: `140, 341ms`.
fn waiting(service: &ServiceStatus) -> String {
    match service.queue {
        None => "-".to_owned(),
        Some(queue) if queue.waiting == 0 => "0".to_owned(),
        Some(queue) => format!("{}, {}", queue.waiting, duration(queue.longest_ms)),
    }
}

fn print_pool(pool: &PoolStatus, concerns: &[Concern], out: &mut dyn Write) -> io::Result<()> {
    write!(out, "pool {}", pool.name)?;
    // A pool without roles has no leader.
    match (&pool.leader, pool.term) {
        (Some(leader), Some(term)) => write!(out, ", leader {leader}, term {term}")?,
        (Some(leader), None) => write!(out, ", leader {leader}")?,
        (None, _) => {}
    }
    if let Some(members) = &pool.members {
        // The text may contain parts of the server's response.
        write!(out, ", members {}", printable(members))?;
    }
    // In a message, the problem starts with a capital.
    let is_printed = |problem: &&String| {
        concerns
            .iter()
            .any(|it| it.mend.contains(problem.get(1..).unwrap_or(problem)))
    };
    if let Some(problem) = pool.problem.as_ref().filter(|problem| !is_printed(problem)) {
        let problem = format!("problem: {}", printable(problem));
        write!(out, ", {}", Severity::Bad.paint(&problem))?;
    }
    writeln!(out)?;
    if let Some(note) = &pool.note {
        writeln!(
            out,
            "{}",
            wrap_for_terminal(&format!("note: {}", printable(note)))
        )?;
    }
    // Anything more urgent is at the top.
    if let Some(note) = pool
        .read_note
        .as_ref()
        .filter(|it| it.urgency == Urgency::Note)
    {
        print_concern(note, out)?;
    }
    // Hide columns that would be empty.
    let any_server = |condition: fn(&ServerStatus) -> bool| pool.servers.iter().any(condition);
    let mut table = Table::new(&pool.servers)
        .left("SERVER", |server| server.name.to_string())
        .left("ADDRESS", server_address)
        .colored("STATE", |server| {
            (server.state.to_string(), Severity::for_server(pool, server))
        })
        .right("SINCE", |server| duration(server.since_ms));
    if any_server(|server| describe_weight(server) != "1") {
        table = table.left("WEIGHT", describe_weight);
    }
    table = table
        .left("ROLE", |server| pool.role_label(server).to_owned())
        .right("TERM", |server| or_dash(server.term));
    if any_server(|server| server.lag.is_some()) {
        table = table.right("LAG", lag);
    }
    if any_server(|server| server.agent.is_some()) {
        table = table.left("AGENT", |server| or_dash(server.agent.as_ref()));
    }
    table.left("CHECK", describe_check).print(out)?;
    for server in &pool.servers {
        if let Some(reason) = &server.unreachable {
            let (name, reason) = (&server.name, printable(reason));
            writeln!(
                out,
                "{name} gets no connections, because it is unreachable: {reason}"
            )?;
        }
    }
    Ok(())
}

/// Returns the lag, unless the server is DOWN and no longer reports it.
pub(super) fn current_lag(server: &ServerStatus) -> Option<u64> {
    server
        .lag
        .filter(|_| server.state != ServerState::Down || server.role == lb_api::Role::Replica)
}

/// Formats the lag. A `!` marks a lag that is too large.
fn lag(server: &ServerStatus) -> String {
    match current_lag(server) {
        Some(lag) if server.lagging => format!("{lag}!"),
        lag => or_dash(lag),
    }
}

/// Returns the address, or the host name if it is not resolved yet.
pub(super) fn server_address(server: &ServerStatus) -> String {
    match &server.host {
        Some(host) if server.address.ip().is_unspecified() => host.clone(),
        Some(_) | None => server.address.to_string(),
    }
}

/// Formats the weight, for example `3`, `3 at 40 %` or `1, backup`.
fn describe_weight(server: &ServerStatus) -> String {
    let mut weight = server.weight.to_string();
    if server.warmth < 100 {
        weight += &format!(" at {} %", server.warmth);
    }
    if server.backup {
        weight += ", backup";
    }
    weight
}

fn describe_check(server: &ServerStatus) -> String {
    let Some(check) = &server.check else {
        return "none yet".to_owned();
    };
    let CheckStatus {
        code,
        detail,
        took_ms,
        ago_ms,
        ..
    } = check;
    let (took, ago) = (duration(*took_ms), duration(*ago_ms));
    let detail = if detail.is_empty() {
        String::new()
    } else {
        format!(": {detail}")
    };
    let first = server.first_failure.as_ref().map(|first| {
        let (code, ago) = (&first.code, duration(first.ago_ms));
        format!("; first {code}, {ago} ago: {}", first.detail)
    });
    let first = first.unwrap_or_default();
    format!("{code} in {took}, {ago} ago{detail}{first}")
}
