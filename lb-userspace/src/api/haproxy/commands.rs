//! HAProxy's commands `show info` and `show servers state`.

use crate::api::{ServerState, Stats, Status};

/// Columns of `show servers state`, in the order of HAProxy's format 1.
const STATE_COLUMNS: &str = "be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state \
    srv_uweight srv_iweight srv_time_since_last_change srv_check_status srv_check_result \
    srv_check_health srv_check_state srv_agent_state bk_f_forced_id srv_f_forced_id srv_fqdn \
    srv_port srvrecord srv_use_ssl srv_check_port srv_check_addr srv_agent_addr srv_agent_port";

/// Returns the answer to `show info`: one line for each value, as in HAProxy. Values that `lb` does
/// not have are 0.
#[must_use]
pub fn show_info(status: &Status, stats: &Stats) -> String {
    let open: u64 = stats.targets.iter().map(|target| target.open).sum();
    let accepted: u64 = stats
        .services
        .iter()
        .map(|service| service.connections)
        .sum();
    let seconds = status.uptime_ms / 1000;
    let (days, hours, minutes) = (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60);
    let connections_max = stats.table.connections_max();
    let lines = [
        ("Name", "lb".to_owned()),
        ("Version", status.version.clone()),
        ("Release_date", "-".to_owned()),
        ("Nbproc", "1".to_owned()),
        ("Process_num", "1".to_owned()),
        ("Pid", status.pid.to_string()),
        (
            "Uptime",
            format!("{days}d {hours}h{minutes:02}m{:02}s", seconds % 60),
        ),
        ("Uptime_sec", seconds.to_string()),
        ("Maxconn", connections_max.to_string()),
        ("Hard_maxconn", connections_max.to_string()),
        ("CurrConns", open.to_string()),
        ("CumConns", accepted.to_string()),
        ("Maxpipes", "0".to_owned()),
        ("PipesUsed", "0".to_owned()),
        ("PipesFree", "0".to_owned()),
        ("Tasks", "0".to_owned()),
        ("Run_queue", "0".to_owned()),
        ("node", "lb".to_owned()),
    ];
    lines
        .iter()
        .map(|(name, value)| format!("{name}: {value}\n"))
        .collect()
}

/// Returns the state of each server of each service, in HAProxy's format 1.
#[must_use]
pub fn show_servers_state(status: &Status) -> String {
    let mut lines = format!("1\n# {STATE_COLUMNS}\n");
    for (service_id, service) in (1..).zip(&status.services) {
        let pool = status.pool(&service.pool);
        let servers = pool.map_or(&[][..], |pool| &pool.servers);
        for (server_id, server) in (1..).zip(servers) {
            // HAProxy's operational states are 0 (stopped), 2 (running) and 3 (stopping). Its
            // administrative flags are 1 (maintenance) and 8 (drain).
            let (operational, administrative) = match server.state {
                ServerState::Up => (2, 0),
                ServerState::Down => (0, 0),
                ServerState::Drain => (3, 8),
                ServerState::Maint => (0, 1),
            };
            let (address, weight) = (server.address, server.weight);
            lines += &format!(
                "{service_id} {} {server_id} {} {} {operational} {administrative} {weight} {weight} \
                 {} 0 0 0 0 0 0 0 - {} - 0 {} {} - 0\n",
                service.name,
                server.name,
                address.ip(),
                server.since_ms / 1000,
                address.port(),
                server.check_address.port(),
                server.check_address.ip(),
            );
        }
    }
    lines
}
