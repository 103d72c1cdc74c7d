//! Admits waiting connections: runs the kernel program on a stored packet, and sends the resulting
//! frame.

use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context as _;
use aya::programs::ProgramFd;
use lb_common::tables::queue::{Admission, AdmissionTarget, ReservedIndex};
use lb_common::tables::service::ServiceId;
use lb_common::tables::timeouts::Timeouts;
use lb_common::tables::variables::{self, Variables};
use lb_common::tables::verdict::Reason;
use lb_engine::queue::{Attempt, Connection, Reservations, Stage, TimestampChange, WaitingPacket};
use lb_host::network::frame_socket::{Frame, FrameSocket};
use lb_host::network::routed_socket::RoutedSocket;

use super::frames::{change_timestamp, packet_for_host};
use crate::bpf_syscall::run_on_frame;
use crate::clock;
use crate::flows::FlowMaps;
use crate::load::{ADMISSION, CLOCK, Current, program_fd, take_map};

/// Size of the buffer for the resulting frame. This frame is at most as long as the stored frame
/// plus a tunnel header.
const FRAME_MAX: usize = 512;

/// A second copy of the program that processes packets. Both copies use the same tables.
pub(super) struct AdmissionProgram {
    program: ProgramFd,
    clock: ProgramFd,
    variables: Variables,
    reservations: Reservations,
    socket: Arc<FrameSocket>,
    host_socket: RoutedSocket,
    buffer: [u8; FRAME_MAX],
}

impl AdmissionProgram {
    /// Loads the program. This takes some time in the verifier.
    pub(super) fn load(current: &Current, socket: Arc<FrameSocket>) -> anyhow::Result<Self> {
        let mut ebpf = current.load_admission()?;
        Ok(Self {
            program: program_fd(&ebpf, ADMISSION)?,
            clock: program_fd(&ebpf, CLOCK)?,
            variables: take_map(&mut ebpf, "VARIABLES")?,
            reservations: Reservations::default(),
            socket,
            host_socket: RoutedSocket::open().context("cannot open a raw socket")?,
            buffer: [0; FRAME_MAX],
        })
    }

    /// Sets the timeouts of closed connections. This copy of the program has its own map for them.
    pub(super) fn set_timeouts(&mut self, timeouts: Timeouts) -> anyhow::Result<()> {
        Ok(self.variables.set(variables::TIMEOUTS, timeouts)?)
    }

    /// Prepares a round of attempts to admit waiting connections. Sets the clock of this copy of
    /// the program, and releases the reservations of connections that have finished their
    /// handshake, because the connection counts now include them.
    pub(super) fn prepare_round(&mut self, flows: &FlowMaps) -> anyhow::Result<()> {
        clock::set_packet_clock(&self.clock.as_fd())?;
        let is_counted =
            |connection| !matches!(flows.stage(connection), Stage::Unanswered | Stage::Answered);
        self.reservations.release_ended(Instant::now(), is_counted);
        Ok(())
    }

    pub(super) fn has_reservations(&self, service: ServiceId) -> bool {
        self.reservations
            .has_any(ReservedIndex::of_service(service))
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
            self.variables.set(variables::reserved(index), count)?;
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

    /// Tries to admit the connection, and sends its packet to the server.
    pub(super) fn admit(
        &mut self,
        packet: &WaitingPacket,
        timestamp: TimestampChange,
    ) -> anyhow::Result<Attempt> {
        let connection = packet.connection;
        // A repeated SYN must not compete with its own reservation.
        self.reservations.release(connection);
        let is_final =
            |reason| matches!(Attempt::after(reason), Attempt::Admitted | Attempt::Dropped);
        let attempt = Attempt::after(self.run(packet, timestamp, is_final)?);
        if attempt == Attempt::Admitted {
            let AdmissionTarget {
                target, service, ..
            } = self.variables.get(variables::ADMISSION)?;
            let reserved_indexes = [
                ReservedIndex::of_target(target),
                ReservedIndex::of_service(service),
            ];
            self.reservations
                .add(Instant::now(), connection, reserved_indexes);
        }
        Ok(attempt)
    }

    /// Rejects the connection in the way that its service is configured to.
    pub(super) fn reject(&mut self, packet: &WaitingPacket) -> anyhow::Result<Reason> {
        self.run(packet, TimestampChange::Keep, |_| true)
    }
}
