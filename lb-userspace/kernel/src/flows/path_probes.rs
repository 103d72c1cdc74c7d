//! Sends the probes of the path check as the kernel path would, and reads their answers
//! (docs/design/0059).

use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use lb_common::packet::emit::{probe_syn, segment};
use lb_common::tables::flow::{FlowKey, Progress};
use lb_common::tables::layout::bytes_of;
use lb_common::tables::probe::{Reservation, awaits_handshake, has_seen_handshake};
use lb_common::tables::reap_list::Candidate;
use lb_common::tables::target::TargetId;
use lb_common::tables::variables::{Variables, handshake_watch};
use lb_common::wire::addr::{Ipv4, Ipv6, Port};
use lb_common::wire::network::NetworkHeader as _;
use lb_common::wire::tcp::{Flags, TcpHeader};
use lb_engine::PathProbe;
use lb_host::network::frame_socket::FrameSocket;
use tracing::debug;

use super::cpu_meter::CpuMeter;
use super::outbox::{Outbox, Sender};
use super::table::{FamilyFlows, FlowMaps};
use crate::tables::Family;

/// Source ports that are tried for a probe. If all are taken, clients prove the path anyway.
const PORT_ATTEMPTS: usize = 8;

/// A probe whose source port is reserved.
#[derive(Clone, Copy, Debug)]
pub struct SentProbe {
    port: u16,
    sequence: u32,
}

/// What has become of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeAnswer {
    /// The server's SYN+ACK has passed the hook.
    Answered,
    /// It was lost or refused.
    Missing,
    /// It was not sent, or a flood has evicted its reservation.
    Unknown,
}

/// Sends probes. Its methods may wait for the queue of a NIC, so they need a thread that may block.
pub struct PathProber {
    maps: FlowMaps,
    sender: Sender,
}

impl PathProber {
    /// Opens the sockets.
    ///
    /// # Errors
    /// A system call fails.
    pub fn new(maps: FlowMaps) -> io::Result<Self> {
        let sender = Sender::new(FrameSocket::open()?)?;
        Ok(Self { maps, sender })
    }

    /// Sends a SYN for each probe, from one of these `ports`. Returns `None` for those without a port.
    pub fn send(
        &self,
        probes: &[PathProbe],
        ports: &RangeInclusive<u16>,
    ) -> Vec<Option<SentProbe>> {
        let mut outbox = Outbox::default();
        let add = |probe: &PathProbe| match probe.path.source {
            IpAddr::V4(_) => self.add_syn::<Ipv4>(probe, ports, &mut outbox),
            IpAddr::V6(_) => self.add_syn::<Ipv6>(probe, ports, &mut outbox),
        };
        let sent = probes.iter().map(add).collect();
        if self.sender.send(&outbox) {
            sent
        } else {
            // A full queue says nothing about the path. The sweep removes the reservations.
            vec![None; probes.len()]
        }
    }

    fn add_syn<A: Family>(
        &self,
        probe: &PathProbe,
        ports: &RangeInclusive<u16>,
        outbox: &mut Outbox,
    ) -> Option<SentProbe> {
        let sent = self.reserve::<A>(probe, ports)?;
        let headers = A::Header::LENGTH + size_of::<TcpHeader>() as u16;
        let mss = probe.next_hop.mtu.saturating_sub(headers);
        let (syn, option) = probe_syn(&key_of::<A>(probe, sent.port)?, sent.sequence, mss);
        outbox.add_frame::<A>(probe.next_hop.hop, &[bytes_of(&syn), &option].concat());
        Some(sent)
    }

    fn reserve<A: Family>(
        &self,
        probe: &PathProbe,
        ports: &RangeInclusive<u16>,
    ) -> Option<SentProbe> {
        let instance = self.maps.current.get();
        let sequence = fastrand::u32(..);
        for _ in 0..PORT_ATTEMPTS {
            let port = fastrand::u16(ports.clone());
            let reservation = Reservation {
                key: key_of::<A>(probe, port)?.reversed(),
                acknowledgment: sequence.wrapping_add(1),
            };
            let result = instance.run(A::RESERVER, bytes_of(&reservation));
            let result = result.inspect_err(|error| debug!(%error, "cannot reserve a source port"));
            if result.ok()? != 0 {
                return Some(SentProbe { port, sequence });
            }
        }
        None
    }

    /// Returns the answer to each probe. An answered one gets its RST, and its port is free again. The
    /// others keep theirs until the sweep, because a firewall may still track their SYNs.
    pub fn finish(&self, probes: &[PathProbe], sent: &[Option<SentProbe>]) -> Vec<ProbeAnswer> {
        let mut outbox = Outbox::default();
        let (mut done_v4, mut done_v6) = (Vec::new(), Vec::new());
        let answer_of = |(probe, sent): (&PathProbe, &Option<SentProbe>)| {
            let answer = sent.and_then(|sent| match probe.path.source {
                IpAddr::V4(_) => read(&self.maps.v4, probe, sent, &mut outbox, &mut done_v4),
                IpAddr::V6(_) => read(&self.maps.v6, probe, sent, &mut outbox, &mut done_v6),
            });
            answer.unwrap_or(ProbeAnswer::Unknown)
        };
        let answers = probes.iter().zip(sent).map(answer_of).collect();
        // The RST comes first, so that it cannot hit the next connection from its port.
        self.sender.send(&outbox);
        let mut meter = CpuMeter::start();
        let released = self.maps.v4.remove_idle(&done_v4, &mut meter);
        if let Err(error) = released.and_then(|_| self.maps.v6.remove_idle(&done_v6, &mut meter)) {
            debug!(%error, "cannot release the source ports of probes");
        }
        answers
    }

    /// Returns true if a client has finished a handshake with one of these targets in the kernel path,
    /// since the last call for it.
    ///
    /// # Errors
    /// The map cannot be read or written.
    pub fn take_handshakes(&self, targets: &[TargetId]) -> io::Result<bool> {
        let mut variables: Variables = self.maps.current.get().open_map("VARIABLES")?;
        let mut has_handshake = false;
        for &id in targets {
            let watch = variables.get(handshake_watch(id));
            has_handshake |= watch.map_err(io::Error::other)? == has_seen_handshake(id);
            let renewed = variables.set(handshake_watch(id), awaits_handshake(id));
            renewed.map_err(io::Error::other)?;
        }
        Ok(has_handshake)
    }
}

/// Returns the answer to a probe, if it still has its reservation. For an answered one, adds its RST to
/// `outbox`, and its reservation to `done`.
fn read<A: Family>(
    flows: &FamilyFlows<A>,
    probe: &PathProbe,
    sent: SentProbe,
    outbox: &mut Outbox,
    done: &mut Vec<Candidate<A>>,
) -> Option<ProbeAnswer> {
    let key = key_of::<A>(probe, sent.port)?;
    let next_sequence = sent.sequence.wrapping_add(1);
    let entry = flows.half_open(&key.reversed())?;
    if !entry.is_probe() || entry.server_sequence != next_sequence {
        return None;
    }
    if !entry.progress.contains(Progress::ANSWERED) {
        return Some(ProbeAnswer::Missing);
    }
    let reset = segment(&key, next_sequence, 0, Flags::RST);
    outbox.add::<A>(Some(probe.next_hop.hop), &reset);
    done.push(Candidate {
        key: key.reversed(),
        idle_since: entry.flow.last_seen,
    });
    Some(ProbeAnswer::Answered)
}

/// Returns the addresses and ports of a probe's SYN.
fn key_of<A: Family>(probe: &PathProbe, port: u16) -> Option<FlowKey<A>> {
    Some(FlowKey {
        source: A::from_ip(probe.path.source)?,
        destination: A::from_ip(probe.path.server.ip())?,
        source_port: Port::new(port),
        destination_port: Port::new(probe.path.server.port()),
    })
}
