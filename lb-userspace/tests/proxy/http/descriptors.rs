//! The proxy's share of the file descriptors.

use super::*;
use crate::expect_reset;

#[test]
fn as_many_clients_with_one_server_fit_as_at_layer_4() {
    /// The proxy's connections with 600 open files.
    const CLIENTS_MAX: usize = 23;
    for keys in ["route = 'leader'", TO_LEADER] {
        let servers = [Server::new(LEADER)];
        let mut agent = Agent::new(&servers.each_ref(), keys);
        agent.files_max = Some(600);
        agent.run();
        wait_for_leader(&agent, Some(0));
        let running = [(); CLIENTS_MAX].map(|()| (ask(&agent, PUT), receive(&servers).1));
        // The RST can arrive before `connect()` returns.
        if let Ok(rejected) = TcpStream::connect(agent.address()) {
            expect_reset(&crate::with_timeouts(rejected));
        }
        for (client, server) in &running {
            send(server, OK);
            expect_status(client, 200);
        }
    }
}
