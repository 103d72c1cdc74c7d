//! Runs an XDP program on single packets with BPF_PROG_TEST_RUN, and plays the clients and the
//! servers of its connections.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use anyhow::{Context as _, Result, ensure};
use aya::Ebpf;
use aya::programs::{TestRun as _, TestRunOptions, Xdp};
use aya_obj::programs::XdpAttachType;
use fastrand::Rng;
use lb_lab::lab::{Lab, address};

use crate::datapath;
use crate::packets::addresses::{BALANCER_MAC, CLIENT_MAC, SERVER_MAC};
use crate::packets::frame::{ACK, ETH, IP, Leg, MacAddress, RST, SYN, segment};
use crate::peers::PORT;

/// Number of servers of the service.
pub const SERVERS: u8 = 100;
const XDP_PASS: u32 = 2;
const XDP_TX: u32 = 3;
/// The options of Linux: MSS, SACK, timestamps and window scale.
const SYN_OPTIONS: [u8; 20] = [
    2, 4, 5, 180, 4, 2, 8, 10, 0, 0, 0, 1, 0, 0, 0, 0, 1, 3, 3, 7,
];
pub const FIRST_CLIENT: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 0);

/// Returns the address of a server. Numbers start at 0.
pub fn server(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 87, 0, 131 + number)
}

/// Returns a source address of `lb`. Numbers start at 0.
pub fn source(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 87, 0, 231 + number)
}

/// How packets reach the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Nat,
    /// Through a tunnel, as with Katran.
    Ipip,
    /// Unchanged, to the server's Ethernet address.
    Dsr,
}

/// A kind of packet that is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packet {
    /// For another address. Only the empty program gets it.
    NotOurs,
    /// Data from the client of the first connection.
    OneConnection,
    /// Data from the client of a random connection.
    Forward,
    /// Data from the server of a random connection.
    Reply,
    Syn,
    SynAck,
    FirstAck,
}

#[derive(Debug, Clone, Copy)]
struct Connection {
    client: SocketAddrV4,
    /// The source and the destination that the server sees.
    translated: (SocketAddrV4, SocketAddrV4),
}

/// A loaded program and its established connections.
pub struct Program {
    xdp: Xdp,
    /// Only for `lb`: its lab, and the index of the NIC on which packets arrive.
    lab: Option<(Lab, u32)>,
    /// The MAC addresses of the balancer and of the servers.
    macs: [MacAddress; 2],
    mode: Mode,
    connections: Vec<Connection>,
    clients: u32,
    random: Rng,
}

/// What a program has done with a packet.
struct Outcome {
    verdict: u32,
    nanoseconds: f64,
    ends: (SocketAddrV4, SocketAddrV4),
}

impl Program {
    /// Loads a program that needs no lab, and gets no packets from servers.
    pub fn load(ebpf: &mut Ebpf, name: &str) -> Result<Self> {
        datapath::load(ebpf, name)?;
        let info = ebpf.program(name).context("no such program")?.info()?;
        let xdp = Xdp::from_program_info(info, name.to_owned().into(), XdpAttachType::Interface)?;
        Ok(Self::new(xdp, None, [BALANCER_MAC, SERVER_MAC], Mode::Ipip))
    }

    /// Wraps the program of `lb`, which is attached to the NIC with this index.
    pub fn in_lab(xdp: Xdp, lab: Lab, nic: u32, macs: [MacAddress; 2], mode: Mode) -> Self {
        Self::new(xdp, Some((lab, nic)), macs, mode)
    }

    fn new(xdp: Xdp, lab: Option<(Lab, u32)>, macs: [MacAddress; 2], mode: Mode) -> Self {
        Self {
            xdp,
            lab,
            macs,
            mode,
            connections: Vec::new(),
            clients: 0,
            random: Rng::with_seed(1),
        }
    }

    /// Returns true if the packets of the servers pass the program, too.
    pub fn sees_replies(&self) -> bool {
        self.mode == Mode::Nat
    }

    /// Returns true for `lb`. Katran treats all packets after the SYN alike.
    fn tracks_handshakes(&self) -> bool {
        self.lab.is_some()
    }

    /// Returns the kernel program.
    pub fn xdp(&self) -> &Xdp {
        &self.xdp
    }

    /// Returns the lab of `lb`.
    pub fn lab(&self) -> Result<&Lab> {
        let (lab, _) = self.lab.as_ref().context("the program has no lab")?;
        Ok(lab)
    }

    /// Returns the MAC addresses of the balancer and of the servers.
    pub fn macs(&self) -> [MacAddress; 2] {
        self.macs
    }

    /// Returns the `struct xdp_md` for a frame that arrives on the program's NIC.
    pub fn context_for(&self, frame: &[u8]) -> [[u8; 4]; 6] {
        let nic = self.lab.as_ref().map_or(0, |(_, nic)| *nic);
        // data, data_end, data_meta, ingress_ifindex, rx_queue_index, egress_ifindex.
        [0, frame.len() as u32, 0, nic, 0, 0].map(u32::to_ne_bytes)
    }

    /// Establishes this number of connections, each from another client address.
    pub fn fill(&mut self, connections: u32) -> Result<()> {
        self.in_namespace(|program| {
            for _ in 0..connections {
                let (connection, _) = program.open()?;
                if program.sees_replies() {
                    program.send_as_server(&connection, SYN | ACK, 0)?;
                }
                if program.tracks_handshakes() {
                    program.send_as_client(&connection, ACK, 0)?;
                }
                program.connections.push(connection);
            }
            Ok(())
        })
    }

    /// Returns the mean time of `count` packets in nanoseconds, including that of the clock.
    ///
    /// # Errors
    /// A packet was not forwarded as expected, so the time would be that of other code.
    pub fn time(&mut self, packet: Packet, count: usize) -> Result<f64> {
        self.in_namespace(|program| {
            let total = match packet {
                Packet::Syn | Packet::SynAck | Packet::FirstAck => {
                    program.time_handshakes(packet, count)?
                }
                _ => (0..count)
                    .map(|_| program.time_data(packet))
                    .sum::<Result<f64>>()?,
            };
            Ok(total / count as f64)
        })
    }

    fn time_data(&mut self, packet: Packet) -> Result<f64> {
        if packet == Packet::NotOurs {
            let (client, other) = (self.new_client(), SocketAddrV4::new(address::node(2), 22));
            let outcome = self.run(CLIENT_MAC, (client, other), ACK, 100)?;
            ensure!(
                outcome.verdict == XDP_PASS,
                "a foreign packet was not passed"
            );
            return Ok(outcome.nanoseconds);
        }
        let connection = match packet {
            Packet::OneConnection => self.connections[0],
            _ => self.connections[self.random.usize(..self.connections.len())],
        };
        match packet {
            Packet::Reply => self.send_as_server(&connection, ACK, 100),
            _ => self.send_as_client(&connection, ACK, 100),
        }
    }

    /// Runs `count` handshakes step by step up to `last`, and returns the time of that step. Then
    /// resets the connections, so that the number of used ports stays the same.
    fn time_handshakes(&mut self, last: Packet, count: usize) -> Result<f64> {
        let opened = (0..count).map(|_| self.open());
        let (connections, times): (Vec<_>, Vec<f64>) = opened.collect::<Result<_>>()?;
        let for_all = |send: &dyn Fn(&Connection) -> Result<f64>| -> Result<f64> {
            connections.iter().map(send).sum()
        };
        let mut total = times.iter().sum();
        if last != Packet::Syn {
            total = for_all(&|connection| self.send_as_server(connection, SYN | ACK, 0))?;
        }
        if last == Packet::FirstAck {
            total = for_all(&|connection| self.send_as_client(connection, ACK, 0))?;
        }
        if self.tracks_handshakes() {
            for_all(&|connection| self.send_as_client(connection, RST, 0))?;
        }
        Ok(total)
    }

    /// Sends the SYN of a new client. Tries other clients, because a SYN may find all the source
    /// ports that it tries in use. The time includes these attempts.
    fn open(&mut self) -> Result<(Connection, f64)> {
        let mut nanoseconds = 0.0;
        let opened = (0..10).find_map(|_| {
            let client = self.new_client();
            let outcome = match self.run(CLIENT_MAC, (client, vip()), SYN, 0) {
                Ok(outcome) => outcome,
                Err(error) => return Some(Err(error)),
            };
            nanoseconds += outcome.nanoseconds;
            let is_to_server = match self.mode {
                Mode::Nat | Mode::Ipip => {
                    (server(0)..server(SERVERS)).contains(outcome.ends.1.ip())
                }
                Mode::Dsr => outcome.ends == (client, vip()),
            };
            let translated = outcome.ends;
            (outcome.verdict == XDP_TX && is_to_server)
                .then_some(Ok(Connection { client, translated }))
        });
        Ok((opened.context("SYNs reach no server")??, nanoseconds))
    }

    fn new_client(&mut self) -> SocketAddrV4 {
        self.clients += 1;
        let address = Ipv4Addr::from_bits(FIRST_CLIENT.to_bits() + self.clients);
        SocketAddrV4::new(address, self.random.u16(32_768..61_000))
    }

    fn send_as_client(&self, connection: &Connection, flags: u8, payload: usize) -> Result<f64> {
        let outcome = self.run(CLIENT_MAC, (connection.client, vip()), flags, payload)?;
        ensure!(
            outcome.verdict == XDP_TX && outcome.ends.1.ip() == connection.translated.1.ip(),
            "the server of {connection:?} did not get the packet with flags {flags:#x}"
        );
        Ok(outcome.nanoseconds)
    }

    fn send_as_server(&self, connection: &Connection, flags: u8, payload: usize) -> Result<f64> {
        let (source, server) = connection.translated;
        let outcome = self.run(self.macs[1], (server, source), flags, payload)?;
        ensure!(
            outcome.verdict == XDP_TX && outcome.ends == (vip(), connection.client),
            "the client of {connection:?} did not get the packet with flags {flags:#x}"
        );
        Ok(outcome.nanoseconds)
    }

    fn run(
        &self,
        from: MacAddress,
        (source, destination): (SocketAddrV4, SocketAddrV4),
        flags: u8,
        payload: usize,
    ) -> Result<Outcome> {
        let end = |end: SocketAddrV4| (IpAddr::V4(*end.ip()), end.port());
        let leg = Leg {
            from,
            to: self.macs[0],
            source: end(source),
            destination: end(destination),
        };
        // Both ends start with the sequence number 0.
        let numbers = (u32::from(flags & SYN == 0), u32::from(flags & ACK != 0));
        let frame = segment(leg, flags)
            .numbers(numbers.0, numbers.1)
            .options(if flags & SYN == 0 { &[] } else { &SYN_OPTIONS })
            .payload(&[7; 100][..payload])
            .build();
        let context = self.context_for(&frame);
        let mut output = [0; 256];
        let run = self.xdp.test_run(TestRunOptions {
            data_in: Some(&frame),
            data_out: Some(&mut output),
            ctx_in: Some(context.as_flattened()),
            ..TestRunOptions::new()
        })?;
        let end_at = |address: usize, port: usize| {
            let address = std::array::from_fn::<u8, 4, _>(|byte| output[ETH + address + byte]);
            let port = [output[ETH + IP + port], output[ETH + IP + port + 1]];
            SocketAddrV4::new(address.into(), u16::from_be_bytes(port))
        };
        Ok(Outcome {
            verdict: run.return_value,
            nanoseconds: run.duration.as_nanos() as f64,
            ends: (end_at(12, 0), end_at(16, 2)),
        })
    }

    /// Runs `work` in the namespace in which the kernel finds the NIC.
    fn in_namespace<T: Send>(&mut self, work: impl FnOnce(&mut Self) -> T + Send) -> T {
        match self.lab.as_ref().map(|(lab, _)| lab.balancer().clone()) {
            Some(namespace) => namespace.enter(|| work(self)),
            None => work(self),
        }
    }
}

fn vip() -> SocketAddrV4 {
    SocketAddrV4::new(address::VIP, PORT)
}
