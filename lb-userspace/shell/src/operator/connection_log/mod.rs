//! The connection log. A thread reads the records of closed connections and of requests from the
//! kernel and the proxy, and writes a line for each.
//!
//! Nothing waits for this thread. If the lines cannot be written fast enough, the buffers of the
//! records fill up. Records that do not fit are lost and counted. Lines cannot be
//! lost anywhere else.

pub mod line;
pub mod names;
pub mod output;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant, SystemTime};
use std::{io, thread};

use aya::maps::{MapData, PerCpuArray, RingBuf};
use lb_api::ConnectionLogStats;
use lb_common::policy::connection_log::is_sampled;
use lb_common::tables::flow::FlowKey;
use lb_common::tables::layout::read_from;
use lb_common::tables::log::{ConnectionRecord, EndedConnection, LogCounters, LogSampling};
use lb_common::tables::target::TargetId;
use lb_common::tables::variables::{LOGGED, Variables};
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_config::{Config, LineHeader, Log, LogOutput, LoggedConnections};
use lb_engine::ResetCause;
use lb_host::process::clock::kernel_time;
use lb_kernel::bpf_syscall::{MapWalk, delete_batch};
use lb_kernel::load::{Current, Datapath, OpenError};
use lb_kernel::queue::QueueReader;
use lb_kernel::tables::{Family, canonical_socket_address};
use nix::time::ClockId;
use parking_lot::Mutex;
use tracing::warn;

use self::line::LogLine;
use self::names::NameTable;
use self::output::{Output, syslog_header};
use crate::paths::PathReader;
use lb_proxy::{LogBuffer, LogEntry};

/// Time between two reads of the ring buffer. The kernel does not wake up the thread for each
/// record. The buffer can hold the records of one interval at 100,000 connections per second.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Replaces [`POLL_INTERVAL`] as long as each read fills at least one chunk of lines.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Approximate size of the chunks in which lines are written, in bytes.
const CHUNK_SIZE: usize = 1 << 16;

/// How long the process waits for the last lines to be written before it exits.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long writing has to fail before a warning is logged.
const REPORT_DELAY: Duration = Duration::from_secs(1);

/// Number of records that are read from a BPF map per system call.
const RECORDS_PER_CALL: usize = 4096;

enum Command {
    Configure(Box<Config>),
    ResetCauses(Vec<(TargetId, ResetCause)>),
}

/// Sends commands to the thread. Dropping this ends the thread.
pub struct ConnectionLog {
    commands: Option<Sender<Command>>,
    /// Disconnected when the thread has ended.
    thread_ended: Receiver<()>,
    state: Arc<LogStatus>,
}

/// Status of the log.
pub struct LogStatus {
    is_on: AtomicBool,
    /// Reason why lines cannot be written, if there is a problem.
    problem: Mutex<Option<String>>,
    line_counters: Option<PerCpuArray<MapData, LogCounters>>,
    proxied: Arc<LogBuffer>,
}

impl LogStatus {
    /// Returns the number of written and lost lines, or `None` if the log is off.
    ///
    /// # Errors
    /// The counters cannot be read.
    pub fn stats(&self) -> io::Result<Option<ConnectionLogStats>> {
        if !self.is_on.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let mut stats = ConnectionLogStats {
            trouble: self.problem.lock().clone(),
            ..ConnectionLogStats::default()
        };
        let in_kernel = self
            .line_counters
            .as_ref()
            .map(|counters| counters.get(&0, 0));
        let in_kernel = in_kernel.transpose().map_err(io::Error::other)?;
        let cpus = in_kernel.iter().flat_map(|cpus| cpus.iter().copied());
        for cpu in cpus.chain([self.proxied.counters()]) {
            stats.lines += cpu.submitted;
            stats.lost += cpu.lost;
        }
        Ok(Some(stats))
    }
}

impl ConnectionLog {
    /// Starts the thread. It continues with the records that a previous agent left in the buffer.
    /// There are no `log_maps` without a kernel program.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(
        log_maps: Option<LogMaps>,
        paths: &PathReader,
        config: &Config,
    ) -> io::Result<Self> {
        let (line_counters, records) = log_maps
            .map(|maps| (maps.line_counters, maps.records))
            .unzip();
        // The proxy may accept connections before the thread has the configuration.
        paths.proxy.log().set_sampling(config.log.log_filter());
        let (commands, command_receiver) = channel();
        let (end_sender, thread_ended) = channel();
        let state = Arc::new(LogStatus {
            is_on: AtomicBool::new(true),
            problem: Mutex::default(),
            line_counters,
            proxied: paths.proxy.log(),
        });
        let worker = LogWorker {
            records,
            log: config.log.clone(),
            names: NameTable::new(config),
            reset_causes: BTreeMap::new(),
            queues: paths.queues.clone(),
            output: Output::new(&config.log),
            chunk: Vec::new(),
            is_busy: false,
            failing_since: None,
            state: Arc::clone(&state),
        };
        let thread = thread::Builder::new().name("connection-log".to_owned());
        thread.spawn(move || {
            worker.run(&command_receiver);
            drop(end_sender);
        })?;
        let log = Self {
            commands: Some(commands),
            thread_ended,
            state,
        };
        log.configure(config);
        Ok(log)
    }

    /// Applies a new configuration. The output is opened again.
    pub fn configure(&self, config: &Config) {
        let is_on = config.log.connections != LoggedConnections::Off;
        if self.state.is_on.swap(is_on, Ordering::Relaxed) || is_on {
            self.send(Command::Configure(Box::new(config.clone())));
        }
    }

    /// Stores why the connections of these targets are about to be reset. `causes` is only
    /// evaluated if the log is on.
    pub fn record_reset_causes(&self, causes: impl Iterator<Item = (TargetId, ResetCause)>) {
        if self.state.is_on.load(Ordering::Relaxed) {
            self.send(Command::ResetCauses(causes.collect()));
        }
    }

    /// Returns the status of the log.
    pub fn status(&self) -> Arc<LogStatus> {
        Arc::clone(&self.state)
    }

    fn send(&self, command: Command) {
        // If the thread panicked, the process ends.
        let _ = self
            .commands
            .as_ref()
            .map(|commands| commands.send(command));
    }
}

impl Drop for ConnectionLog {
    fn drop(&mut self) {
        self.commands = None;
        // Ignore a timeout: the disk may hang.
        let _ = self.thread_ended.recv_timeout(CLOSE_TIMEOUT);
    }
}

/// BPF maps of the connection log.
pub struct LogMaps {
    line_counters: PerCpuArray<MapData, LogCounters>,
    records: RecordMaps,
}

struct RecordMaps {
    current: Current,
    ended: RingBuf<MapData>,
}

impl LogMaps {
    /// Opens the maps of `datapath`.
    ///
    /// # Errors
    /// A map does not exist or has another type.
    pub fn open(datapath: &Datapath) -> Result<Self, OpenError> {
        Ok(Self {
            line_counters: datapath.reopen_typed_map("LINES")?,
            records: RecordMaps {
                current: datapath.current(),
                ended: datapath.reopen_typed_map("ENDED")?,
            },
        })
    }
}

impl RecordMaps {
    /// Sets which connections are logged, and removes the records of the others.
    fn set_sampling(&mut self, sampling: LogSampling) -> io::Result<()> {
        let maps = self.current.get();
        // The buffer is replaced by a larger one when the log is first switched on.
        self.ended = maps.open_map("ENDED")?;
        let mut variables: Variables = maps.open_map("VARIABLES")?;
        // In the opposite order, the kernel program could add unwanted records after the removal.
        variables.set(LOGGED, sampling).map_err(io::Error::other)?;
        remove_unwanted_records::<Ipv4>(maps.map("RECORDS_V4")?, sampling)?;
        remove_unwanted_records::<Ipv6>(maps.map("RECORDS_V6")?, sampling)
    }
}

fn remove_unwanted_records<A: Family>(records: &MapData, sampling: LogSampling) -> io::Result<()> {
    let records = records.fd();
    let mut walk = MapWalk::<FlowKey<A>, ConnectionRecord>::new(records, RECORDS_PER_CALL);
    let mut unwanted = Vec::new();
    while let Some(entries) = walk.next_entries()? {
        let keys = entries.map(|(key, _)| *key);
        unwanted.extend(keys.filter(|key| !is_sampled(sampling.ended, key)));
    }
    delete_batch(&records, &unwanted)
}

struct LogWorker {
    records: Option<RecordMaps>,
    log: Log,
    names: NameTable,
    /// Reasons of the last resets, by target.
    reset_causes: BTreeMap<TargetId, ResetCause>,
    queues: QueueReader,
    output: Output,
    /// Lines that are not written yet.
    chunk: Vec<u8>,
    /// True if the last read filled a whole chunk.
    is_busy: bool,
    /// Start of the current failure to write.
    failing_since: Option<Instant>,
    state: Arc<LogStatus>,
}

impl LogWorker {
    fn run(mut self, command_receiver: &Receiver<Command>) {
        loop {
            let received = match self.log.connections {
                LoggedConnections::Off => command_receiver.recv().map_err(RecvTimeoutError::from),
                _ if self.is_busy => command_receiver.recv_timeout(BUSY_POLL_INTERVAL),
                _ => command_receiver.recv_timeout(POLL_INTERVAL),
            };
            match received {
                Ok(Command::Configure(config)) => self.configure(&config),
                Ok(Command::ResetCauses(causes)) => self.reset_causes.extend(causes),
                Err(RecvTimeoutError::Timeout) => self.write(POLL_INTERVAL),
                Err(RecvTimeoutError::Disconnected) => return self.write(CLOSE_TIMEOUT),
            }
        }
    }

    fn configure(&mut self, config: &Config) {
        // Connections that have already ended are logged with the old settings.
        self.write(POLL_INTERVAL);
        let sampling = config.log.log_filter();
        self.state.proxied.set_sampling(sampling);
        if let Some(Err(error)) = self
            .records
            .as_mut()
            .map(|maps| maps.set_sampling(sampling))
        {
            warn!(%error, "cannot set which connections the kernel logs");
        }
        self.log = config.log.clone();
        self.output = Output::new(&config.log);
        self.names = NameTable::new(config);
        if sampling.is_off() {
            // The log is off now. Discard the lines that could not be written.
            while self.next_record().is_some() {}
            self.chunk.clear();
            self.record_result(Ok(()));
        }
    }

    /// Writes the available lines, but stops after about `time`, even if new ones keep arriving.
    fn write(&mut self, time: Duration) {
        if self.log.connections == LoggedConnections::Off {
            return;
        }
        let end = Instant::now() + time;
        self.is_busy = false;
        while Instant::now() < end {
            if self.chunk.is_empty() {
                self.format_lines();
                self.is_busy |= self.chunk.len() >= CHUNK_SIZE;
                if self.chunk.is_empty() {
                    return;
                }
            }
            match self.output.write(&self.chunk) {
                Ok(written_bytes) => {
                    self.chunk.drain(..written_bytes);
                    self.record_result(Ok(()));
                }
                Err(error) => return self.record_result(Err(&error)),
            }
        }
    }

    /// Removes a record from the buffer of the proxy or of the kernel.
    fn next_record(&mut self) -> Option<LogEntry> {
        let in_kernel = || {
            let ended: EndedConnection = read_from(&self.records.as_mut()?.ended.next()?)?;
            Some(ended.into())
        };
        self.state.proxied.next().or_else(in_kernel)
    }

    /// Formats records, up to one chunk.
    fn format_lines(&mut self) {
        let boot_time = boot_time();
        // A syslog server gets the header with each message.
        let header = match (self.log.header, &self.log.output) {
            (LineHeader::Rfc3164, LogOutput::Stderr | LogOutput::File(_)) => syslog_header(true),
            _ => String::new(),
        };
        while self.chunk.len() < CHUNK_SIZE
            && let Some(entry) = self.next_record()
        {
            let (ended, request) = (&entry.ended, entry.request.as_deref());
            let reset_cause = self.reset_causes.get(&ended.target).copied();
            let line = LogLine {
                ended,
                request,
                names: self.names.look_up(&entry),
                reset_cause: reset_cause.unwrap_or_default(),
                waited: match request {
                    Some(request) => request.waited,
                    None => self.queues.take_wait(
                        canonical_socket_address(ended.client, ended.client_port),
                        canonical_socket_address(ended.vip, ended.vip_port),
                    ),
                },
                boot_time,
            };
            self.chunk.extend_from_slice(header.as_bytes());
            line.write(self.log.format, &mut self.chunk);
        }
    }

    /// Stores the result of a write. A failure that lasts is logged and shown in the status.
    fn record_result(&mut self, result: Result<(), &io::Error>) {
        let Err(error) = result else {
            if self.failing_since.take().is_some() {
                *self.state.problem.lock() = None;
            }
            return;
        };
        let since = *self.failing_since.get_or_insert_with(Instant::now);
        if since.elapsed() < REPORT_DELAY {
            return;
        }
        let problem = format!("cannot write to {}: {error}", self.log.output);
        let mut previous = self.state.problem.lock();
        if previous.as_ref() != Some(&problem) {
            warn!("connection log: {problem}");
            *previous = Some(problem);
        }
    }
}

/// Returns the time at which the monotonic clock was 0. The kernel program's timestamps count from
/// that time.
fn boot_time() -> SystemTime {
    SystemTime::now() - kernel_time(ClockId::CLOCK_MONOTONIC)
}
