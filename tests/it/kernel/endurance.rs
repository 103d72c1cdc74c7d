//! Opens a million connections through the kernel program on several CPUs, while servers are added
//! and removed. Checks that the numbers of open connections are exact.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::flow::{Direction, Tick};
use lb_common::tables::reap_list::{self, Candidate};
use lb_common::tables::service::{Algorithm, Listener, Service, ServiceId};
use lb_common::tables::target::{Generation, TargetId};
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::{Ipv4, Port};
use lb_tests::privileged;
use lb_tests::rows::connections::Connections;
use lb_tests::rows::family::Family as _;
use lb_tests::rows::frame::{ACK, ETH, FIN, Leg, RST, SYN, segment};
use lb_tests::rows::kernel::{Kernel, Programs, TableSizes};
use lb_tests::rows::maps::Maps;
use lb_tests::rows::random::Random;
use lb_tests::rows::table_state::{BALANCER_MAC, CLIENT_MAC, SERVER_MAC, TableState, VIP, target};

/// Total number of connections.
const CONNECTIONS: usize = 1_000_000;
/// The test runs in this many parts, and checks the connection counts after each part.
const PARTS: usize = 4;
/// Number of threads that open connections.
const DRIVERS: usize = 2;
/// Number of shared connections that a thread collects before it closes its end of them.
const SHARED_BATCH: usize = 32;
/// The tables are so small that they are full at times.
const TABLE_SIZES: TableSizes = TableSizes {
    flows: 1 << 17,
    lru: 1 << 15,
    connections: 1 << 16,
};

const SERVICES: [(ServiceId, u16, Algorithm); 2] = [
    (ServiceId(3), 8080, Algorithm::LeastConnections),
    (ServiceId(4), 8081, Algorithm::RoundRobin),
];
/// Targets per service, one for each slot.
const TARGETS: u32 = 4;
/// Connection limit of the first target of each service.
const TARGET_CONNECTIONS_MAX: u32 = 300;

fn first_slot(service: usize) -> u32 {
    100 * (1 + service as u32)
}

fn target_of(service: usize, index: u32) -> TargetId {
    TargetId(10 * (1 + service as u32) + index)
}

/// Returns the tables for two services with four targets each.
fn initial_tables() -> TableState {
    let mut tables = TableState {
        snats: TableState::new().snats,
        ..TableState::empty()
    };
    for (number, (id, port, algorithm)) in SERVICES.into_iter().enumerate() {
        let listener = Listener::new(Ipv4::map_address(VIP.0), Port::new(port));
        let service = Service {
            id,
            first_slot: first_slot(number),
            slot_count: TARGETS,
            member_count: TARGETS,
            algorithm: algorithm as u8,
            ..Service::default()
        };
        tables.services.insert(listener, service);
        for index in 0..TARGETS {
            let target_id = target_of(number, index);
            let server = Ipv4Addr::new(10, 0, 1 + number as u8, 1 + index as u8);
            let mut entry = target((server.into(), 9000), SERVER_MAC);
            (entry.service, entry.vip_port) = (id, Port::new(port));
            if index == 0 {
                entry.connections_max = TARGET_CONNECTIONS_MAX;
            }
            tables.targets.insert(target_id, entry);
            tables.generations.insert(target_id, Generation(1));
            // The slots are followed by the list of members.
            let slot = first_slot(number) + index;
            tables
                .slots
                .extend([(slot, target_id), (slot + TARGETS, target_id)]);
        }
    }
    tables
}

/// The client's and the server's end of a connection, as seen by the balancer.
#[derive(Clone, Copy)]
struct Endpoints {
    client: Leg,
    server: Leg,
}

/// Shared data of the threads.
struct Drivers<'a> {
    programs: Programs<'a>,
    /// For each thread, the shared connections that it still has to close. One thread closes the
    /// client's end of such a connection, and the other thread closes the server's end.
    shared_connections: [Mutex<Vec<Endpoints>>; DRIVERS],
}

impl Drivers<'_> {
    /// Sends a packet and returns the frame for the other end. Returns `None` if the packet was
    /// dropped or answered with a RST.
    fn pass(&self, leg: Leg, flags: u8) -> Option<Vec<u8>> {
        // The client's first sequence number is 1000, the server's is 5000.
        let (sequence, acknowledgment) = match (leg.from == CLIENT_MAC, flags & SYN != 0) {
            (true, true) => (1000, 0),
            (true, false) => (1001, 5001),
            (false, true) => (5000, 1001),
            (false, false) => (5001, 1001),
        };
        let packet = segment(leg, flags)
            .numbers(sequence, acknowledgment)
            .build();
        let frame = self.programs.send(&packet).expect("the program runs")?;
        // A frame that returns to the sender is a RST.
        (address(&frame, 16) != leg.source.0).then_some(frame)
    }

    fn send(&self, leg: Leg, flags: u8) {
        let _ = self.pass(leg, flags);
    }

    fn send_both(&self, legs: [Leg; 2], flags: u8) {
        for leg in legs {
            self.send(leg, flags);
        }
    }

    /// Runs a handshake. Returns `None` if it was not finished.
    fn connect(&self, client: Leg, random: &mut Random) -> Option<Endpoints> {
        let syn = self.pass(client, SYN)?;
        if random.once_in(50) {
            return None;
        }
        if random.once_in(20) {
            self.send(client, SYN);
        }
        let port = |offset| u16::from_be_bytes([syn[offset], syn[offset + 1]]);
        let server = Leg {
            from: SERVER_MAC,
            to: BALANCER_MAC,
            source: (address(&syn, 16), port(ETH + 22)),
            destination: (address(&syn, 12), port(ETH + 20)),
        };
        self.pass(server, SYN | ACK)?;
        self.pass(client, ACK)?;
        Some(Endpoints { client, server })
    }

    /// Opens connections until `wanted` of them have been established.
    fn drive(&self, driver: usize, part: usize, wanted: usize) {
        let mut random = Random::new((part * DRIVERS + driver) as u64);
        let (mut established, mut number) = (0, 0);
        while established < wanted {
            let client = client(driver, part, number);
            number += 1;
            if let Some(ends) = self.connect(client, &mut random) {
                established += 1;
                established += usize::from(self.end(ends, &mut random));
            }
            if self.lock_shared_connections(driver).len() >= SHARED_BATCH {
                self.close_shared_connections(driver, &mut random);
            }
        }
        self.close_shared_connections(driver, &mut random);
    }

    /// Continues or ends a connection in a random way. Returns true if the client has opened a new
    /// connection from the same port.
    fn end(&self, ends: Endpoints, random: &mut Random) -> bool {
        let Endpoints { client, server } = ends;
        match random.below(8) {
            0 | 1 => self.send_both([client, server], FIN | ACK),
            2 => self.send_both([server, client], FIN | ACK),
            3 => self.send_both([client, server], RST | ACK),
            4 => self.send_both([server, client], RST | ACK),
            5 | 6 => {
                for driver in 0..DRIVERS {
                    self.lock_shared_connections(driver).push(ends);
                }
                return false;
            }
            // The connection stays open until it is reaped.
            _ => return false,
        }
        if random.once_in(4) {
            // Send both packets again, as if they had been lost.
            self.send_both([client, server], FIN | ACK);
        }
        random.once_in(8) && self.connect(client, random).is_some()
    }

    /// Closes this thread's end of the shared connections.
    fn close_shared_connections(&self, driver: usize, random: &mut Random) {
        let all = std::mem::take(&mut *self.lock_shared_connections(driver));
        for Endpoints { client, server } in all {
            let leg = if driver == 0 { client } else { server };
            let flags = random.one_of(&[FIN | ACK, FIN | ACK, RST | ACK]);
            self.send(leg, flags);
        }
    }

    fn lock_shared_connections(&self, driver: usize) -> MutexGuard<'_, Vec<Endpoints>> {
        let shared_connections = self.shared_connections[driver].lock();
        shared_connections.unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the address at `offset` in a frame's IPv4 header.
fn address(frame: &[u8], offset: usize) -> IpAddr {
    let at = ETH + offset;
    IpAddr::from([frame[at], frame[at + 1], frame[at + 2], frame[at + 3]])
}

/// Returns the addresses and ports for the packets of a new client. No other thread uses this
/// client address.
fn client(driver: usize, part: usize, number: usize) -> Leg {
    let [_, high, low] = [0, number >> 21, number >> 13].map(|part| part as u8);
    let address = Ipv4Addr::new(10, 64 + (driver * PARTS + part) as u8, high, low);
    let port = 1024 + (number & 0x1fff) as u16 * 3;
    let (_, listener, _) = SERVICES[number % SERVICES.len()];
    Leg {
        from: CLIENT_MAC,
        to: BALANCER_MAC,
        source: (address.into(), port),
        destination: (VIP.0, listener),
    }
}

/// Changes the target of a random slot. In some cases, resets the connections of the previous
/// target.
fn change_target(maps: &mut Maps, random: &mut Random) {
    let service = random.below(SERVICES.len());
    let index = random.below(TARGETS as usize) as u32;
    let old_target = target_of(service, index);
    // The new target may be the slot's original target.
    let new_target = target_of(service, random.below(TARGETS as usize) as u32);
    maps.set_slot(first_slot(service) + index, new_target)
        .expect("the slot exists");
    if new_target != old_target && random.once_in(2) {
        maps.reset_connections(old_target)
            .expect("the target exists");
    }
}

/// Removes all closed connections, and each open connection for which `should_remove_open` returns
/// true. Returns the number of removed connections.
fn reap(
    programs: Programs<'_>,
    maps: &mut Maps,
    mut should_remove_open: impl FnMut() -> bool,
) -> u32 {
    let flows = maps.flows::<Ipv4>().expect("the flows can be read");
    let candidates = flows.into_iter().filter_map(|(key, flow)| {
        let due = flow.direction() == Direction::Forward
            && (flow.progress().is_closed() || should_remove_open());
        due.then_some(Candidate {
            key,
            // Remove the connection even if a packet arrives at the same time. That race is not
            // tested here.
            idle_since: Tick(flow.last_seen.0.wrapping_add(1 << 20)),
        })
    });
    let candidates: Vec<_> = candidates.collect();
    let reaped = candidates.chunks(reap_list::CANDIDATES_MAX);
    reaped
        .map(|list| {
            programs
                .reap(list)
                .expect("the program for expired flows runs")
        })
        .sum()
}

/// Checks that the connection counts in the maps `LOAD` and `SERVICE_LOAD` match the content of
/// `FLOWS`. Returns the number of open connections.
fn check_counters(kernel: &mut Kernel) -> u32 {
    let found = kernel.connections::<Ipv4>().expect("the maps can be read");
    let Connections {
        flows,
        open,
        open_by_service,
        ..
    } = found;
    let expected = Connections {
        flows,
        ..Connections::default()
    }
    .with_counts(&initial_tables().targets);
    assert_eq!(open, expected.open);
    assert_eq!(open_by_service, expected.open_by_service);
    expected.open.get(&TargetId::NONE).copied().unwrap_or(0)
}

mod extended {
    use super::*;

    #[test]
    fn open_connections_are_counted_correctly_after_a_million_connections() {
        privileged!();
        let mut kernel = Kernel::with_table_sizes(PartialChecksum::Finish, TABLE_SIZES)
            .expect("the program loads");
        kernel
            .install(&initial_tables())
            .expect("the tables can be written");
        let mut random = Random::new(1);
        let mut reaped = 0;
        for part in 0..PARTS {
            let (programs, maps) = kernel.split().expect("the programs exist");
            let drivers = Drivers {
                programs,
                shared_connections: Default::default(),
            };
            thread::scope(|scope| {
                let share = CONNECTIONS / PARTS / DRIVERS;
                let drivers = &drivers;
                let start = |driver| scope.spawn(move || drivers.drive(driver, part, share));
                let threads: Vec<_> = (0..DRIVERS).map(start).collect();
                while threads.iter().any(|thread| !thread.is_finished()) {
                    // Wait until there are enough connections to reach the limits.
                    thread::sleep(Duration::from_millis(100));
                    change_target(maps, &mut random);
                    reaped += reap(programs, maps, || random.once_in(10));
                }
            });
            let open = check_counters(&mut kernel);
            println!("part {part}: {open} open connections, counted correctly");
            assert!(open > 0, "there are no open connections");
        }
        let packets =
            |kernel: &Kernel, reason| kernel.packets(reason).expect("the counters can be read");
        let established = packets(&kernel, Reason::Established);
        println!("{established} connections, {reaped} flows removed");
        for reason in [
            Reason::Closing,
            Reason::ResetRelayed,
            Reason::CutOff,
            Reason::ServersFull,
        ] {
            let count = packets(&kernel, reason);
            println!("  {count} x {}", reason.name());
            assert!(count > 0, "no packet with the reason {reason:?}");
        }
        assert!(established >= CONNECTIONS as u64);

        let (programs, maps) = kernel.split().expect("the programs exist");
        reap(programs, maps, || true);
        assert_eq!(check_counters(&mut kernel), 0);
        let remaining = kernel.connections::<Ipv4>().expect("the maps can be read");
        assert!(
            remaining.flows.is_empty(),
            "{} flows remain",
            remaining.flows.len()
        );
    }
}
