//! Metrics of the agent, its connection tables and all packets.

use lb_api::{PeerStatus, Stats, Status, TableStats, lasting};

use super::text::{Response, Value, integer, seconds};

/// Writes the metrics of the agent itself.
pub(super) fn write_agent(response: &mut Response, status: &Status, stats: &Stats) {
    let mut version = response.group(&["version"], [([&status.version[..]], ())]);
    version.gauge("lb_build_info", "Version of the agent.", |()| integer(1_u8));
    let mut agent = response.group(&[], [([], ())]);
    agent.gauge(
        "lb_problems",
        "Problems on this host that keep clients from the VIPs. lb status shows them.",
        |()| integer(status.problems.len() as u64),
    );
    agent.gauge(
        "lb_log_blocked",
        "1 if the agent cannot write its log.",
        |()| integer(status.log_trouble.is_some()),
    );
    agent.gauge(
        "lb_reload_failed",
        "1 if the last reload failed, so that the previous configuration is still in use.",
        |()| integer(status.reload_error.is_some()),
    );
    agent.gauge(
        "lb_overrides",
        "Servers with an override by an operator.",
        |()| integer(status.overrides.len() as u64),
    );
    agent.gauge(
        "lb_proxied_connections",
        "Connections in the proxy, including those that wait. They end if this host or the agent fails.",
        |()| integer(status.proxied),
    );
    agent.gauge(
        "lb_loop_delay_seconds",
        "Delay of the agent's main loop in its last iteration.",
        |()| seconds(status.delay_ms),
    );
    agent.gauge(
        "lb_sweep_cpu_seconds",
        "CPU time of the last scan of the connection tables.",
        |()| {
            let us = u32::try_from(stats.table.sweep_us).unwrap_or(u32::MAX);
            Some(Value::Real(f64::from(us) / 1e6))
        },
    );
    agent.counter(
        "lb_events_dropped_total",
        "Events from the kernel that the agent did not get, because there were too many. Counters are not affected.",
        |()| integer(stats.events_dropped),
    );
    let resets = stats.unconfirmed_resets;
    let ends = [(["client"], resets.clients), (["server"], resets.servers)];
    response.group(&["end"], ends).counter(
        "lb_unconfirmed_resets_total",
        "Connections that lb has reset, and has removed although this end did not confirm the reset.",
        |&count| integer(count),
    );
}

/// Writes the metrics of each other balancer.
pub(super) fn write_peers(response: &mut Response, peers: &[PeerStatus]) {
    let addresses: Vec<String> = peers.iter().map(|peer| peer.address.to_string()).collect();
    let peers = || addresses.iter().map(String::as_str).zip(peers);
    let mut group = response.group(&["peer"], peers().map(|(address, peer)| ([address], peer)));
    group.gauge(
        "lb_peer_up",
        "1 if this balancer replicates its connections to the peer.",
        |peer| integer(peer.connected),
    );
    group.gauge(
        "lb_peer_connections_replicated",
        "Open connections that would survive a failure of this host.",
        |peer| integer(peer.replicated),
    );
    group.gauge(
        "lb_peer_configuration_differs",
        "1 if the peer has a different configuration.",
        |peer| integer(!peer.report.as_ref()?.different_settings.is_empty()),
    );
    group.gauge(
        "lb_peer_leader_differs",
        "1 if the peer has seen a different leader of a pool for some seconds.",
        |peer| integer(lasting(&peer.report.as_ref()?.different_leaders).count() > 0),
    );
    let missing = peers().flat_map(|(address, peer)| {
        let missing = peer.missing.iter();
        missing.map(move |missing| ([address, &missing.reason], missing.connections))
    });
    let mut group = response.group(&["peer", "reason"], missing);
    group.gauge(
        "lb_peer_connections_missing",
        "Open connections that would not survive a failure of this host.",
        |&connections| integer(connections),
    );
}

/// A connection table.
struct Table {
    entries: u64,
    entries_max: u64,
    used: f64,
}

/// Writes the metrics of both connection tables.
#[expect(clippy::cast_precision_loss, reason = "tables are never that large")]
pub(super) fn write_tables(response: &mut Response, table: &TableStats) {
    // Each connection has two entries.
    let connections = Table {
        entries: table.flows / 2,
        entries_max: table.flows_max / 2,
        used: table.used_percent as f64 / 100.0,
    };
    let half_open = Table {
        entries: table.pending / 2,
        entries_max: table.pending_max / 2,
        used: table.pending as f64 / table.pending_max.max(1) as f64,
    };
    let tables = [(["connections"], connections), (["half_open"], half_open)];
    let mut tables = response.group(&["table"], tables);
    tables.gauge(
        "lb_table_connections",
        "Connections in the table, including closed ones before their timeout.",
        |table| integer(table.entries),
    );
    tables.gauge(
        "lb_table_max_connections",
        "Maximum number of connections in the table.",
        |table| integer(table.entries_max),
    );
    tables.gauge(
        "lb_table_used_ratio",
        "Used part of the table: for IPv4 or IPv6, or for the limit on open connections, whichever is highest.",
        |table| Some(Value::Real(table.used)),
    );
}

/// Writes the number of packets by verdict reason.
pub(super) fn write_verdicts(response: &mut Response, stats: &Stats) {
    let verdicts = stats.verdicts.iter();
    let verdicts = verdicts.map(|verdict| ([&verdict.action[..], &verdict.reason], verdict));
    let mut verdicts = response.group(&["action", "reason"], verdicts);
    verdicts.counter(
        "lb_packets_total",
        "Packets by action and reason.",
        |verdict| integer(verdict.packets),
    );
    verdicts.counter("lb_bytes_total", "Bytes by action and reason.", |verdict| {
        integer(verdict.bytes)
    });
}
