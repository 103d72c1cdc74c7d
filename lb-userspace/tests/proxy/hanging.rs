//! The load on servers that accept connections, but never answer.

use std::io::{self, ErrorKind};
use std::net::{TcpListener, TcpStream};
use std::time::Instant;

use lb_config::{Config, System};

use crate::agent::Agent;
use crate::server::Port;
use crate::{connect, wait_for};

struct HangingServer {
    listener: TcpListener,
    service: Port,
    open: Vec<TcpStream>,
    accepted: u32,
}

impl HangingServer {
    fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        Self {
            listener,
            service: Port::new(),
            open: Vec::new(),
            accepted: 0,
        }
    }

    fn poll(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            stream.set_nonblocking(true).unwrap();
            self.open.push(stream);
            self.accepted += 1;
        }
        let is_open = |stream: &mut TcpStream| {
            io::copy(stream, &mut io::sink())
                .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        };
        self.open.retain_mut(is_open);
    }
}

#[test]
fn requests_do_not_pile_up_on_a_hanging_server_of_any_system() {
    let servers = System::all()
        .iter()
        .map(|system| (&*system.name, HangingServer::new()));
    let mut servers: Vec<_> = servers.collect();
    let mut file = "hook = 'none'\nweb.listen = 'none'\n".to_owned();
    for (name, server) in &servers {
        let (address, listen) = (
            server.listener.local_addr().unwrap(),
            server.service.address,
        );
        file += &format!(
            "pool.{name} = {{ system = '{name}', server = '{address}', check.port = {} }}
            service.{name} = {{ listen = '{listen}', pool = '{name}', route = 'leader' }}\n",
            address.port()
        );
    }
    let (mut agent, started) = (Agent::new(&[], ""), Instant::now());
    agent.write_file(&file);
    agent.spawn();
    wait_for("the agent", || {
        agent.output(&["status"]).status.success().then_some(())
    });
    // Waiting clients select the shortest interval.
    let config = Config::parse(&file).unwrap();
    let queues = config
        .services
        .values()
        .filter(|service| !service.queue_timeout.is_zero());
    let _clients: Vec<_> = queues.map(|service| connect(service.listen)).collect();
    wait_for("several timeouts", || {
        for (name, server) in &mut servers {
            server.poll();
            let checks = started
                .elapsed()
                .div_duration_f64(config.pools[*name].check.interval);
            // Two queries, and the messages of the Sentinels.
            assert!(server.open.len() <= 3, "{name}: {:?}", server.open);
            assert!(
                f64::from(server.accepted) <= checks + 3.0,
                "{name}: {}",
                server.accepted
            );
        }
        servers
            .iter()
            .find(|(name, server)| *name == "patroni" && server.accepted > 3)
            .map(drop)
    });
    assert!(servers.iter().all(|(_, server)| server.accepted > 0));
}
