//! Rejects connections while the program that admits them cannot be loaded. Otherwise, their clients
//! would hang: the attached program drops their SYNs.

use std::net::SocketAddr;
use std::time::Duration;

use lb_engine::queue::{Admitter, Attempt, Connection, Stage, TimestampChange, WaitingPacket};
use tracing::debug;

use super::frames::reset_for;
use crate::shell::kernel::flows::FlowMaps;
use crate::shell::network::frame_socket::{Frame, FrameSocket};

/// An [`Admitter`] that never has a server.
pub(super) struct Rejecter<'a> {
    pub(super) flows: &'a FlowMaps,
    pub(super) socket: &'a FrameSocket,
}

impl Admitter for Rejecter<'_> {
    fn admit(&mut self, _: &WaitingPacket, _: Duration, _: TimestampChange) -> Attempt {
        Attempt::NoServer
    }

    fn stage(&self, connection: Connection) -> Stage {
        self.flows.stage(connection)
    }

    fn reject(&mut self, packet: &WaitingPacket) {
        let ifindex = packet.ifindex;
        let reset = reset_for(&packet.frame).filter(|_| !packet.is_rejected_silently);
        let frame = reset.map(|bytes| Frame { ifindex, bytes });
        if let Err((_, error)) = self.socket.send(frame.as_slice()) {
            debug!(%error, "cannot reject a connection");
        }
    }

    fn hold_back(&mut self, _: SocketAddr) {}
}
