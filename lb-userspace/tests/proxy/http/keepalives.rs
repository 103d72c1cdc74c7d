//! The keepalives towards a client, as the kernel's list of sockets shows them.

use super::*;

/// Returns the seconds until the agent sends a keepalive to `client`.
fn seconds_to_keepalive(agent: &Agent, client: &TcpStream) -> u64 {
    let ports = [agent.address(), client.local_addr().unwrap()];
    let [local, remote] = ports.map(|address| format!(":{:04X}", address.port()));
    wait_for("the timer of the keepalives", || {
        let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
        let mut rows = (sockets.lines()).map(|line| line.split_whitespace().collect::<Vec<_>>());
        let row = rows.find(|row| row[1].ends_with(&local) && row[2].ends_with(&remote))?;
        let hundredths = u64::from_str_radix(row[5].strip_prefix("02:")?, 16).unwrap();
        Some(hundredths / 100)
    })
}

#[test]
fn the_keepalives_follow_the_mode_of_the_service() {
    let (servers, agent) = cluster::<1>("route = 'leader'");
    for is_http in [true, false, true] {
        let keys = if is_http {
            TO_LEADER
        } else {
            "route = 'leader'"
        };
        agent.configure(&servers.each_ref(), keys);
        agent.lb(&["reload"]);
        // The listener changes its thread a moment after the reload.
        wait_for("a client with the keepalives of this mode", || {
            let client = connect(agent.address());
            servers_of(&servers, &client, &[GET]);
            ((seconds_to_keepalive(&agent, &client) <= 20) == is_http).then_some(())
        });
    }
}
