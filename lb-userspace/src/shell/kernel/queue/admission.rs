//! Admits waiting connections: runs the kernel program on a stored packet, and sends the resulting
//! frame.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use aya::Ebpf;
use aya::maps::{Array, MapData};
use aya::programs::ProgramFd;
use lb_common::tables::queue::{Admission, AdmissionTarget, ReservedIndex, WaitingUntil};
use lb_common::tables::service::ServiceId;
use lb_common::tables::timeouts::Timeouts;
use lb_common::tables::verdict::Reason;
use lb_engine::queue::{
    Admitter, Attempt, Connection, Reservations, Stage, TimestampChange, WaitingPacket,
};
use tracing::debug;

use super::frames::{change_timestamp, packet_for_host};
use super::reader::QueueReader;
use crate::shell::kernel::bpf_syscall::run_on_frame;
use crate::shell::kernel::clock;
use crate::shell::kernel::flows::FlowMaps;
use crate::shell::kernel::load::{ADMISSION, CLOCK, PinnedMaps, program_fd, take_map};
use crate::shell::network::frame_socket::{Frame, FrameSocket};
use crate::shell::network::routed_socket::RoutedSocket;

/// Size of the buffer for the resulting frame. This frame is at most as long as the stored frame
/// plus a tunnel header.
const FRAME_MAX: usize = 512;

/// A second copy of the program that processes packets. Both copies use the same tables.
pub(super) struct AdmissionProgram<'a> {
    program: ProgramFd,
    clock: ProgramFd,
    timeouts: Array<MapData, Timeouts>,
    /// The server and the service in the verdict of the last run.
    target: Array<MapData, AdmissionTarget>,
    reserved: Array<MapData, u32>,
    reservations: Reservations,
    /// The map WAITING of the attached program, which processes the packets from the NIC.
    waiting: &'a mut Array<MapData, WaitingUntil>,
    /// The ID of each service, as of its last verdict.
    service_ids: HashMap<SocketAddr, ServiceId>,
    flows: &'a FlowMaps,
    socket: &'a FrameSocket,
    host_socket: RoutedSocket,
    buffer: [u8; FRAME_MAX],
    reader: &'a QueueReader,
    /// True if the waiting times of admitted connections are stored for the connection log.
    logs: bool,
    /// Keeps the programs loaded.
    _ebpf: Ebpf,
}

impl<'a> AdmissionProgram<'a> {
    /// Loads the program. This takes a large fraction of a second.
    pub(super) fn load(
        tables: &PinnedMaps,
        flows: &'a FlowMaps,
        waiting: &'a mut Array<MapData, WaitingUntil>,
        socket: &'a FrameSocket,
        reader: &'a QueueReader,
    ) -> anyhow::Result<Self> {
        let mut ebpf = tables.load_admission()?;
        Ok(Self {
            program: program_fd(&ebpf, ADMISSION)?,
            clock: program_fd(&ebpf, CLOCK)?,
            timeouts: take_map(&mut ebpf, "TIMEOUTS")?,
            target: take_map(&mut ebpf, "ADMISSION")?,
            reserved: take_map(&mut ebpf, "RESERVED")?,
            reservations: Reservations::default(),
            waiting,
            flows,
            service_ids: HashMap::new(),
            socket,
            host_socket: RoutedSocket::open().context("cannot open a raw socket")?,
            buffer: [0; FRAME_MAX],
            reader,
            logs: false,
            _ebpf: ebpf,
        })
    }

    /// Sets whether connections are logged, and the timeouts of closed connections. This copy of
    /// the program has its own map for the timeouts.
    pub(super) fn configure(&mut self, timeouts: Timeouts, logs: bool) -> anyhow::Result<()> {
        self.logs = logs;
        if !logs {
            self.reader.clear_waits();
        }
        Ok(self.timeouts.set(0, timeouts, 0)?)
    }

    /// Prepares a round of attempts to admit waiting connections. Sets the clock of this copy of
    /// the program, and releases the reservations of connections that have finished their
    /// handshake, because the connection counts now include them.
    pub(super) fn prepare_round(&mut self) -> anyhow::Result<()> {
        clock::set_packet_clock(&self.clock.as_fd())?;
        let flows = self.flows;
        let is_counted =
            |connection| !matches!(flows.stage(connection), Stage::Unanswered | Stage::Answered);
        self.reservations.release_ended(Instant::now(), is_counted);
        Ok(())
    }

    /// Releases the reservation of an admitted connection that is back in the queue.
    pub(super) fn release(&mut self, connection: Connection) {
        self.reservations.release(connection);
    }

    /// Runs the program on the packet. Sends the resulting frame if `is_wanted` returns true for
    /// the reason of the verdict. A forwarded packet that does not leave through a NIC goes to this
    /// host's network stack. Returns the reason.
    fn run(
        &mut self,
        packet: &WaitingPacket,
        timestamp: TimestampChange,
        is_wanted: impl Fn(Reason) -> bool,
    ) -> anyhow::Result<Reason> {
        for (index, count) in self.reservations.take_changes() {
            self.reserved.set(index.0, count, 0)?;
        }
        let ifindex = packet.ifindex;
        let mut frame = packet.frame.clone();
        change_timestamp(&mut frame, timestamp);
        let (code, frame) = run_on_frame(&self.program, &frame, ifindex, &mut self.buffer)?;
        let admission = Admission::from_return_code(code);
        let Admission { reason, ifindex } = admission.context("the program returned no verdict")?;
        if ifindex != 0 && is_wanted(reason) {
            let bytes = frame.to_vec();
            let sent = self.socket.send(&[Frame { ifindex, bytes }]);
            sent.map_err(|(_, error)| error)?;
        } else if reason.is_forwarded() {
            let (address, packet) = packet_for_host(frame).context("the frame has no packet")?;
            self.host_socket.send(address, packet)?;
        }
        Ok(reason)
    }

    /// Tries to admit the connection, like [`Admitter::admit`].
    fn try_to_admit(
        &mut self,
        packet: &WaitingPacket,
        timestamp: TimestampChange,
    ) -> anyhow::Result<Attempt> {
        let connection = packet.connection;
        // A repeated SYN must not compete with its own reservation.
        self.reservations.release(connection);
        let is_final = |reason| matches!(attempt_for(reason), Attempt::Admitted | Attempt::Dropped);
        let attempt = attempt_for(self.run(packet, timestamp, is_final)?);
        if !matches!(attempt, Attempt::Admitted | Attempt::Full) {
            return Ok(attempt);
        }
        let AdmissionTarget {
            target, service, ..
        } = self.target.get(&0, 0)?;
        self.service_ids.insert(connection.service, service);
        if attempt == Attempt::Admitted {
            let reserved_indexes = [
                ReservedIndex::of_target(target),
                ReservedIndex::of_service(service),
            ];
            self.reservations
                .add(Instant::now(), connection, reserved_indexes);
        }
        Ok(attempt)
    }
}

/// Returns what a verdict means for the connection.
fn attempt_for(reason: Reason) -> Attempt {
    match reason {
        reason if reason.is_forwarded() => Attempt::Admitted,
        Reason::SourceFull | Reason::SynLost => Attempt::ClientLimited,
        Reason::NoTarget => Attempt::NoServer,
        Reason::ServersFull | Reason::ServiceFull | Reason::TableFull | Reason::PortsExhausted => {
            Attempt::Full
        }
        _ => Attempt::Dropped,
    }
}

impl Admitter for AdmissionProgram<'_> {
    fn admit(
        &mut self,
        packet: &WaitingPacket,
        waited: Duration,
        timestamp: TimestampChange,
    ) -> Attempt {
        let connection = packet.connection;
        let attempt = self
            .try_to_admit(packet, timestamp)
            .unwrap_or_else(|error| {
                let Connection { client, service } = connection;
                let error = format!("{error:#}");
                debug!(%client, %service, error, "cannot admit a queued connection");
                Attempt::ClientLimited
            });
        if self.logs && attempt == Attempt::Admitted && !waited.is_zero() {
            self.reader.add_wait(connection, waited);
        }
        attempt
    }

    fn stage(&self, connection: Connection) -> Stage {
        self.flows.stage(connection)
    }

    fn hold_back(&mut self, service: SocketAddr) {
        let until = WaitingUntil::after(clock::now());
        if let Some(id) = self.service_ids.get(&service)
            && let Err(error) = self.waiting.set(u32::from(id.0), until, 0)
        {
            debug!(%service, %error, "cannot make new connections wait");
        }
    }

    fn reject(&mut self, packet: &WaitingPacket) {
        let Connection { client, service } = packet.connection;
        match self.run(packet, TimestampChange::Keep, |_| true) {
            Ok(reason) => self.reader.count_rejection(service, reason),
            Err(error) => {
                let error = format!("{error:#}");
                debug!(%client, %service, error, "cannot reject a queued connection");
            }
        }
    }
}
