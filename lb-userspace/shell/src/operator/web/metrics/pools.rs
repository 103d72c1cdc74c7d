//! Metrics of pools, servers and health checks.

use lb_api::{PoolStatus, Role, ServerState, ServerStatus, Status};

use super::text::{Response, Value, integer, seconds, write_labels};
use super::{Kind, MetricInfo};

/// Writes the metrics of all pools and of their checks.
pub(super) fn write_pools(response: &mut Response, status: &Status) {
    let pools = status.pools.iter().map(|pool| ([pool.name.as_str()], pool));
    let mut pools = response.group(&["pool"], pools);
    pools.gauge(
        "lb_pool_has_leader",
        "1 if the pool has a leader. Only for pools with roles.",
        |pool| integer(pool.leader.is_some()).filter(|_| pool.has_roles),
    );
    pools.gauge(
        "lb_pool_term",
        "Term of the leader, if the servers report terms.",
        |pool| pool.term.map(Value::Integer),
    );
    pools.counter(
        "lb_pool_leader_changes_total",
        "Number of leader changes, including a return of the same leader after a time without one.",
        |pool| integer(pool.leader_changes).filter(|_| pool.has_roles),
    );
    pools.counter(
        "lb_pool_leaderless_seconds_total",
        "Total time without a leader.",
        |pool| seconds(pool.without_leader_ms).filter(|_| pool.has_roles),
    );
    pools.gauge(
        "lb_pool_unchecked",
        "1 if no server of the cluster can be checked, so that a failover would not be seen.",
        |pool| integer(u64::from(pool.is_blind)),
    );
    pools.gauge(
        "lb_pool_writes_stop_seconds",
        "Only while the checks are rejected: time until check.unchecked_timeout stops the writes, or 0 if it has.",
        |pool| pool.writes_stop_in_ms.and_then(seconds),
    );
    pools.gauge(
        "lb_pool_rejected_logins",
        "Number of servers that reject the login of the checks.",
        |pool| integer(pool.servers.iter().filter(|it| it.rejects_login).count() as u64),
    );
    pools.gauge(
        "lb_pool_pods_unknown",
        "1 if the pods of the pool cannot be read from Kubernetes, or cannot be used.",
        |pool| integer(pool.pods_problem.is_some()),
    );
    let checks = status.pools.iter().flat_map(|pool| {
        let codes = pool.checks.codes.iter();
        codes.map(move |(code, &checks)| ([pool.name.as_str(), code], checks))
    });
    response.group(&["pool", "code"], checks).counter(
        "lb_pool_checks_total",
        "Checks by result. L4OK and L7OK are successful.",
        |&checks| integer(checks),
    );
    write_check_durations(response, &status.pools);
}

/// Writes the histogram of check durations for each pool.
fn write_check_durations(response: &mut Response, pools: &[PoolStatus]) {
    let name = "lb_pool_check_duration_seconds";
    response.write_head(MetricInfo {
        name,
        help: "Duration of the checks of the pool's servers.",
        kind: Kind::Histogram,
        labels: &["pool"],
    });
    for pool in pools {
        let (checks, pool_label) = (&pool.checks, ("pool", pool.name.as_str()));
        let count = checks.codes.values().sum();
        let mut labels = String::new();
        write_labels(&mut labels, [pool_label]);
        let seconds = Value::Real(checks.seconds);
        response.write_sample(&format!("{name}_sum"), &labels, seconds);
        response.write_sample(&format!("{name}_count"), &labels, Value::Integer(count));
        let mut bucket = |bound: &str, count| {
            let mut labels = String::new();
            write_labels(&mut labels, [("le", bound), pool_label]);
            response.write_sample(&format!("{name}_bucket"), &labels, Value::Integer(count));
        };
        let mut total_count = 0;
        for &(bound, count_in_bucket) in &checks.within {
            total_count += count_in_bucket;
            bucket(dtoa::Buffer::new().format(bound), total_count);
        }
        bucket("+Inf", count);
    }
}

fn write_broken_paths(response: &mut Response, status: &Status) {
    let mut paths = Vec::new();
    for (pool, server) in status.servers() {
        let sources = server.broken_paths.iter();
        paths.extend(sources.map(|source| (&pool.name, &server.name, source.to_string())));
    }
    let labeled = paths
        .iter()
        .map(|(pool, server, source)| ([pool.as_str(), server.as_str(), source.as_str()], true));
    response.group(&["pool", "server", "source"], labeled).gauge(
        "lb_server_path_broken",
        "1 while the kernel path does not reach the server from this source address. Otherwise, there is no sample.",
        |&is_broken| integer(is_broken),
    );
}

/// Writes the metrics of all servers.
pub(super) fn write_servers(response: &mut Response, status: &Status) {
    let servers: Vec<(&PoolStatus, &ServerStatus)> = status.servers().collect();
    let labeled = servers.iter().map(|&(pool, server)| {
        let labels = [pool.name.as_str(), server.name.as_str()];
        (labels, (pool, server))
    });
    let mut group = response.group(&["pool", "server"], labeled);
    group.gauge(
        "lb_server_leader",
        "1 if the server is the leader that gets writes. Only for pools with roles.",
        |(pool, server)| {
            let leads = pool.leader.as_ref() == Some(&server.name);
            integer(leads).filter(|_| pool.has_roles)
        },
    );
    group.gauge(
        "lb_server_weight",
        "Weight of the server, relative to the other servers.",
        |(_, server)| integer(server.weight),
    );
    group.gauge(
        "lb_server_check_duration_seconds",
        "Duration of the last check.",
        |(_, server)| seconds(server.check.as_ref()?.took_ms),
    );
    group.gauge(
        "lb_server_lag",
        "Lag behind the leader that the server reports, in its own unit.",
        |(_, server)| server.lag.map(Value::Integer),
    );
    group.gauge(
        "lb_server_disconnected",
        "1 if the server is a replica that receives nothing from the working leader. Only for pools with roles.",
        |(pool, server)| integer(server.is_disconnected).filter(|_| pool.has_roles),
    );
    group.gauge(
        "lb_server_unreachable",
        "1 if packets cannot reach the server, independent of its checks.",
        |(_, server)| integer(server.unreachable.is_some()),
    );
    group.gauge(
        "lb_server_certificate_expiry_timestamp_seconds",
        "Unix time at which the server's certificate expires. Only if the checks verify it.",
        |(_, server)| integer(server.certificate?.expires_unix_ms / 1000),
    );
    group.gauge(
        "lb_server_certificate_expires_soon",
        "1 if less than two weeks and less than a fifth of the certificate's validity period are left.",
        |(_, server)| integer(server.certificate?.expires_soon),
    );
    group.counter(
        "lb_server_state_changes_total",
        "Number of changes of the server's state.",
        |(_, server)| integer(server.changes),
    );

    write_broken_paths(response, status);

    // The metrics below report a state or a result in the label `state`. The sample is 1 if that
    // state applies.
    let with_state = |state: fn(&ServerStatus) -> Option<&str>| {
        let labeled = servers.iter().filter_map(move |(pool, server)| {
            let labels = [pool.name.as_str(), server.name.as_str(), state(server)?];
            Some((labels, true))
        });
        labeled.collect::<Vec<_>>()
    };
    let states = servers.iter().flat_map(|(pool, server)| {
        let labels =
            move |state: ServerState| [pool.name.as_str(), server.name.as_str(), state.word()];
        let states = ServerState::ALL.iter();
        states.map(move |&state| (labels(state), server.state == state))
    });
    let names = &["pool", "server", "state"];
    response.group(names, states).gauge(
        "lb_server_status",
        "1 for the current state of the server: UP, DOWN, DRAIN or MAINT. 0 for the other states.",
        |&is_current| integer(is_current),
    );
    let roles = with_state(|server| {
        let role = server.role;
        (role != Role::Unknown).then(|| role.word())
    });
    response.group(names, roles).gauge(
        "lb_server_role",
        "1 for the role that the server reports: leader or replica. lb_server_leader shows which server gets writes.",
        |&is_current| integer(is_current),
    );
    let checks = with_state(|server| Some(&server.check.as_ref()?.code));
    response.group(names, checks).gauge(
        "lb_server_check_status",
        "1 for the result of the server's last check. L4OK and L7OK are successful.",
        |&is_current| integer(is_current),
    );
    let failures = with_state(|server| Some(&server.first_failure.as_ref()?.code));
    response.group(names, failures).gauge(
        "lb_server_first_failure",
        "1 for the result of the server's first failed check, if the last one had another result. It may be closer to the cause.",
        |&is_current| integer(is_current),
    );
}
