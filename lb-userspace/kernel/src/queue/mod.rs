//! The packets of connections that wait for a server.
//!
//! `inbox` reads the packets that the kernel program reports in the map QUEUED. When it is their turn,
//! the program in `admission` runs on them, and forwards them if a server is available. In the same
//! way, the SYN of a connection that a server has refused is repeated, and goes to another server.

mod admission;
mod frames;
mod inbox;
mod reader;

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use admission::AdmissionProgram;
use aya::maps::{MapData, PerCpuArray, RingBuf};
pub use inbox::{Arrival, Inbox, Retries};
use lb_common::tables::queue::{RecentSyns, WaitingUntil};
use lb_common::tables::service::ServiceId;
use lb_common::tables::timeouts::Timeouts;
use lb_common::tables::variables::{self, Variables};
use lb_engine::queue::{Attempt, Connection, Stage, TimestampChange, WaitingPacket};
use lb_host::network::frame_socket::{Frame, FrameSocket};
use lb_host::process::memory::release_free_pages;
use lb_host::process::open_files::explain_exhaustion;
pub use reader::QueueReader;
use tokio::sync::mpsc;
use tracing::{debug, error, warn};

use crate::clock;
use crate::flows::FlowMaps;
use crate::load::{Current, Datapath, OpenError};

/// Pause before the program is loaded again after an error.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// The maps through which the kernel program and the queue's thread communicate.
pub struct QueueMaps {
    queued: RingBuf<MapData>,
    recent_syns: PerCpuArray<MapData, RecentSyns>,
    variables: Variables,
    retries: mpsc::Receiver<Connection>,
    current: Current,
    flows: FlowMaps,
}

impl QueueMaps {
    /// Opens the maps of `datapath`. Also returns a handle that requests another server for
    /// unanswered connections.
    ///
    /// # Errors
    /// A map does not exist or has another type.
    pub fn of(datapath: &Datapath) -> Result<(Self, Retries), OpenError> {
        let (sender, retries) = Retries::channel();
        let maps = Self {
            queued: datapath.reopen_typed_map("QUEUED")?,
            recent_syns: datapath.reopen_typed_map("RECENT_SYNS")?,
            variables: datapath.reopen_typed_map("VARIABLES")?,
            retries,
            current: datapath.current(),
            flows: FlowMaps::open(datapath)?,
        };
        Ok((maps, sender))
    }

    /// Registers the ring buffer with the current runtime. Errors of the program go to `reader`.
    ///
    /// # Errors
    /// No file descriptor is free.
    pub fn open(self, reader: QueueReader) -> io::Result<(Inbox, PacketAdmitter)> {
        let admitter = PacketAdmitter {
            program: None,
            // Opened now, because it is needed when no file descriptor is free.
            socket: Arc::new(FrameSocket::open()?),
            variables: self.variables,
            current: self.current,
            flows: self.flows,
            reader,
            needs: ProgramNeeds::default(),
            retry_at: None,
            logged_error: String::new(),
        };
        Ok((
            Inbox::open(self.queued, self.recent_syns, self.retries)?,
            admitter,
        ))
    }
}

/// What the configuration needs the program for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProgramNeeds {
    /// True if a service of the kernel has a queue.
    pub has_queue: bool,
    /// True if a service of the kernel can retry a connection on another server.
    pub has_retries: bool,
    /// The timeouts of closed connections.
    pub timeouts: Timeouts,
}

/// Admits and rejects the packets in the queue. While its program cannot be loaded, it rejects all of
/// them. Otherwise, their clients would hang: the attached program drops their SYNs.
pub struct PacketAdmitter {
    program: Option<AdmissionProgram>,
    socket: Arc<FrameSocket>,
    /// The variables of the attached program, which processes the packets from the NIC.
    variables: Variables,
    current: Current,
    flows: FlowMaps,
    reader: QueueReader,
    needs: ProgramNeeds,
    /// When the program is loaded again after an error.
    retry_at: Option<Instant>,
    logged_error: String,
}

impl PacketAdmitter {
    /// Applies a new configuration. Must be called again at [`Self::retry_at`].
    pub fn configure(&mut self, needs: ProgramNeeds) {
        self.needs = needs;
        let was_loaded = self.unload_if_outdated();
        if let Some(program) = &mut self.program {
            let result = program.set_timeouts(needs.timeouts);
            self.check(result);
        } else if was_loaded || needs.has_queue || needs.has_retries {
            self.load();
        } else if self.retry_at.take().is_some() {
            // Until a connection may need the program, it would only waste memory.
            self.reader.clear_error();
        }
    }

    /// Returns when to try again to load the program, if that has failed.
    pub const fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Waits until the data path has other programs. Then [`Self::configure`] must be called again.
    pub async fn wait_until_outdated(&self) {
        self.current.wait_for_change().await;
    }

    /// Unloads the program if the data path was extended: it would use outdated tables.
    fn unload_if_outdated(&mut self) -> bool {
        self.current.take_change() && self.program.take().is_some()
    }

    /// Loads the program, unless it is loaded or has just failed. This takes some time in the
    /// verifier. Returns true if there is a program.
    pub fn load(&mut self) -> bool {
        self.unload_if_outdated();
        if self.program.is_none() && self.retry_at.is_none_or(|at| at <= Instant::now()) {
            let loaded = AdmissionProgram::load(&self.current, Arc::clone(&self.socket));
            release_free_pages();
            let result = loaded.and_then(|mut program| {
                program.set_timeouts(self.needs.timeouts)?;
                program.prepare_round(&self.flows)?;
                (self.program, self.retry_at) = (Some(program), None);
                self.reader.clear_error();
                Ok(())
            });
            self.check(result);
        }
        self.program.is_some()
    }

    /// After an error, unloads the program and reports the error.
    fn check(&mut self, result: anyhow::Result<()>) {
        let Err(error) = result else { return };
        (self.program, self.retry_at) = (None, Some(Instant::now() + RESTART_PAUSE));
        let (error, has_queue) = (explain_error(&error), self.needs.has_queue);
        if self.reader.set_error(&error, has_queue) && error != self.logged_error {
            match has_queue {
                true => error!(error, "connections cannot wait for a server; trying again"),
                false => warn!(error, "a retry has to wait for the client's next SYN"),
            }
            self.logged_error = error;
        }
    }

    /// Prepares a round of attempts to admit waiting connections.
    pub fn prepare_round(&mut self) {
        let result = self
            .program
            .as_mut()
            .map(|program| program.prepare_round(&self.flows));
        self.check(result.unwrap_or(Ok(())));
    }

    /// Returns true if admitted connections to this service are not counted as open yet.
    pub fn has_reservations(&self, service: ServiceId) -> bool {
        (self.program.as_ref()).is_some_and(|program| program.has_reservations(service))
    }

    /// Releases the reservation of an admitted connection that is back in the queue.
    pub fn release(&mut self, connection: Connection) {
        if let Some(program) = &mut self.program {
            program.release(connection);
        }
    }

    /// Tries to send the packet to a server.
    pub fn admit(&mut self, packet: &WaitingPacket, timestamp: TimestampChange) -> Attempt {
        let Some(program) = &mut self.program else {
            self.reject(packet);
            return Attempt::Dropped;
        };
        program.admit(packet, timestamp).unwrap_or_else(|error| {
            let Connection { client, service } = packet.connection;
            let error = format!("{error:#}");
            debug!(%client, %service, error, "cannot admit a queued connection");
            Attempt::ClientLimited
        })
    }

    /// Returns the state of a connection in the kernel's tables.
    pub fn stage(&self, connection: Connection) -> Stage {
        self.flows.stage(connection)
    }

    /// Makes new SYNs for a service join its queue for a short time.
    pub fn hold_back(&mut self, service: ServiceId) {
        let until = WaitingUntil::after(clock::now());
        if let Err(error) = self.variables.set(variables::waiting(service), until) {
            debug!(service = service.0, %error, "cannot make new connections wait");
        }
    }

    /// Rejects the connection in the way that its service is configured to.
    pub fn reject(&mut self, packet: &WaitingPacket) {
        let Connection { client, service } = packet.connection;
        let result = match &mut self.program {
            Some(program) => {
                (program.reject(packet)).map(|reason| self.reader.count_rejection(service, reason))
            }
            None => {
                let ifindex = packet.ifindex;
                let reset =
                    frames::reset_for(&packet.frame).filter(|_| !packet.is_rejected_silently);
                let frame = reset.map(|bytes| Frame { ifindex, bytes });
                (self.socket.send(frame.as_slice())).map_err(|(_, error)| error.into())
            }
        };
        if let Err(error) = result {
            let error = format!("{error:#}");
            debug!(%client, %service, error, "cannot reject a queued connection");
        }
    }
}

/// Returns the message for `error`. If no file descriptor is free, the message only names the limit
/// on open files. The full error names the map that could not be opened, which can differ between
/// attempts, so each attempt would be logged as a new error.
fn explain_error(error: &anyhow::Error) -> String {
    let text = format!("{error:#}");
    // Compare texts, because the original error may be wrapped in an error of another type.
    let too_many_files = io::Error::from_raw_os_error(libc::EMFILE);
    explain_exhaustion(&too_many_files)
        .filter(|_| text.contains(&too_many_files.to_string()))
        .unwrap_or(text)
}
