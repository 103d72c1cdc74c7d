//! Writes the log to standard error without blocking the threads that log.
//!
//! Standard error may be on a full disk, or its reader may hang or be gone. So a separate thread
//! writes the lines. If a write fails, it is retried every second. Meanwhile, up to
//! [`QUEUE_BYTES_MAX`] bytes are queued. Further lines are dropped and counted, and the log reports
//! their number later.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tracing::warn;

/// Maximum size of the queue in bytes. This is enough for about 5000 lines.
const QUEUE_BYTES_MAX: usize = 1 << 20;

/// Time between two attempts to write a line. If writing a line takes longer than this, [`problem`]
/// reports it.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long the process waits for the remaining lines to be written before it exits.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The log of this process, if it was started.
static LOG: OnceLock<LogWriter> = OnceLock::new();

/// The queue to the writing thread. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct LogWriter(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<LogState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct LogState {
    queue: VecDeque<Vec<u8>>,
    /// Size of all queued lines.
    queued_bytes: usize,
    /// Dropped lines that are not reported yet.
    lost: u64,
    /// Start of the current write.
    writing_since: Option<Instant>,
    /// Error of the last attempt.
    last_error: Option<String>,
    /// True if the queue takes no more lines.
    has_last_line: bool,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Open,
    /// A write that fails now is not retried.
    Closing,
    Closed,
}

/// Starts the thread that writes to standard error, and returns its queue.
///
/// # Errors
/// The thread cannot be started.
pub fn start() -> io::Result<&'static LogWriter> {
    let log = LogWriter::default();
    log.write_to(io::stderr())?;
    Ok(LOG.get_or_init(|| log))
}

/// Prints a line to standard error, after all lines that were logged before.
pub fn print_line(line: &str) {
    let line = format!("{line}\n");
    match LOG.get() {
        Some(log) => log.push(line.into_bytes()),
        // If standard error is closed, the error cannot be reported anywhere.
        None => drop(io::stderr().write_all(line.as_bytes())),
    }
}

/// Prints the error that ends the process. Later lines are dropped: threads that still run would
/// report the consequences of the end, and hide its cause.
pub fn print_last_line(line: &str) {
    match LOG.get() {
        Some(log) => log.push_last(format!("{line}\n").into_bytes()),
        None => print_line(line),
    }
}

/// Queues lines of the connection log if enough room remains for the agent's own log. Returns false
/// if the lines were not queued.
pub fn try_print(lines: &[u8]) -> bool {
    LOG.get().is_some_and(|log| log.try_print(lines))
}

/// Waits until all lines are written, with a timeout. Called before the process ends.
pub fn flush() {
    if let Some(log) = LOG.get() {
        log.close();
    }
}

/// Returns the reason why the log cannot be written, if there is a problem.
pub fn problem() -> Option<String> {
    LOG.get()?.problem()
}

impl LogWriter {
    /// Starts the thread.
    fn write_to(&self, out: impl Write + Send + 'static) -> io::Result<()> {
        let log = self.clone();
        let thread = thread::Builder::new().name("log".to_owned());
        thread.spawn(move || log.write_lines(out)).map(drop)
    }

    fn state(&self) -> MutexGuard<'_, LogState> {
        self.0.state.lock()
    }

    /// Queues a line, or drops it if the queue is full.
    fn push(&self, line: Vec<u8>) {
        self.push_to(&mut self.state(), line);
    }

    fn push_last(&self, line: Vec<u8>) {
        let mut state = self.state();
        self.push_to(&mut state, line);
        state.has_last_line = true;
    }

    fn push_to(&self, state: &mut LogState, line: Vec<u8>) {
        if state.has_last_line {
            return;
        }
        if state.queued_bytes + line.len() > QUEUE_BYTES_MAX {
            state.lost += 1;
            return;
        }
        state.queued_bytes += line.len();
        state.queue.push_back(line);
        self.0.changed.notify_all();
    }

    /// Queues these lines if at least half of the queue stays free. Returns false if they were not
    /// queued.
    fn try_print(&self, lines: &[u8]) -> bool {
        let has_room = self.state().queued_bytes + lines.len() <= QUEUE_BYTES_MAX / 2;
        if has_room {
            self.push(lines.to_vec());
        }
        has_room
    }

    fn write_lines(&self, mut out: impl Write) {
        while let Some(line) = self.next_line() {
            let mut remaining = &line[..];
            while !remaining.is_empty() {
                match out.write(remaining) {
                    Ok(written_bytes @ 1..) => remaining = &remaining[written_bytes..],
                    Ok(0) => self.wait_for_retry(&io::ErrorKind::WriteZero.into()),
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => self.wait_for_retry(&error),
                }
                if self.state().stage == Stage::Closed {
                    return;
                }
            }
        }
    }

    /// Waits for the next line. Returns `None` when the log is closed.
    fn next_line(&self) -> Option<Vec<u8>> {
        let mut state = self.state();
        (state.writing_since, state.last_error) = (None, None);
        loop {
            if let Some(line) = state.queue.pop_front() {
                state.queued_bytes -= line.len();
                state.writing_since = Some(Instant::now());
                return Some(line);
            }
            if state.lost > 0 {
                let lines = std::mem::take(&mut state.lost);
                // Release the lock, because `warn!` adds its line to this queue.
                drop(state);
                warn!(
                    lines,
                    "log lines were lost, because they could not be written in time"
                );
                state = self.state();
                continue;
            }
            if state.stage != Stage::Open {
                state.stage = Stage::Closed;
                self.0.changed.notify_all();
                return None;
            }
            self.0.changed.wait(&mut state);
        }
    }

    /// Waits before the next attempt after a failed write. Closes the log if the process is about
    /// to end.
    fn wait_for_retry(&self, error: &io::Error) {
        let mut state = self.state();
        state.last_error = Some(error.to_string());
        let is_open = |state: &mut LogState| state.stage == Stage::Open;
        let changed = &self.0.changed;
        changed.wait_while_for(&mut state, is_open, RETRY_INTERVAL);
        if state.stage == Stage::Closing {
            state.stage = Stage::Closed;
            self.0.changed.notify_all();
        }
    }

    fn close(&self) {
        let mut state = self.state();
        if state.stage == Stage::Open {
            state.stage = Stage::Closing;
        }
        self.0.changed.notify_all();
        let is_open = |state: &mut LogState| state.stage != Stage::Closed;
        // Ignore a timeout: the process ends anyway.
        let changed = &self.0.changed;
        changed.wait_while_for(&mut state, is_open, CLOSE_TIMEOUT);
    }

    fn problem(&self) -> Option<String> {
        let state = self.state();
        let blocked_time = state.writing_since?.elapsed();
        if blocked_time <= RETRY_INTERVAL {
            return None;
        }
        let why = state
            .last_error
            .as_deref()
            .unwrap_or("its reader is blocked");
        let (seconds, waiting, lost) = (blocked_time.as_secs(), state.queue.len() + 1, state.lost);
        Some(format!(
            "not written for {seconds} s: {why}; {waiting} lines are queued, {lost} were lost"
        ))
    }
}

/// Lets `tracing` write to the queue. It writes one line per call.
impl Write for &LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the message of `error` and those of its causes, as one line.
pub fn with_causes(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(30);

    /// An output on which each write blocks until the test sends the result for it.
    struct ScriptedOutput {
        results: Receiver<io::Result<usize>>,
        written: Sender<String>,
    }

    impl Write for ScriptedOutput {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let max_length = self.results.recv().unwrap_or(Ok(usize::MAX))?;
            let bytes = &bytes[..max_length.min(bytes.len())];
            let _ = self
                .written
                .send(String::from_utf8_lossy(bytes).into_owned());
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn log() -> (LogWriter, Sender<io::Result<usize>>, Receiver<String>) {
        let ((result_sender, results), (written, lines)) = (channel(), channel());
        let log = LogWriter::default();
        log.write_to(ScriptedOutput { results, written }).unwrap();
        (log, result_sender, lines)
    }

    #[test]
    fn logging_does_not_block_and_lost_lines_are_counted() {
        let (log, result_sender, lines) = log();
        let line = "x".repeat(1 << 10);
        let started = Instant::now();
        for _ in 0..3 * QUEUE_BYTES_MAX / line.len() {
            (&log).write_all(line.as_bytes()).unwrap();
        }
        assert!(started.elapsed() < TEST_TIMEOUT);
        let lost = log.state().lost;
        assert!(
            lost >= 2 * (QUEUE_BYTES_MAX / line.len()) as u64 - 1,
            "{lost}"
        );
        assert!(log.state().queued_bytes <= QUEUE_BYTES_MAX);
        // The output blocks at first. Then it takes all queued lines.
        drop(result_sender);
        assert_eq!(lines.recv_timeout(TEST_TIMEOUT).unwrap(), line);
        log.close();
        assert_eq!(log.state().stage, Stage::Closed);
        assert_eq!(lines.try_iter().count() as u64 + 1 + lost, 3 << 10);
    }

    #[test]
    fn bulk_lines_use_at_most_half_of_the_queue() {
        let (log, _result_sender, _lines) = log();
        let lines = "line\n".repeat(10_000);
        let accepted = (0..)
            .take_while(|_| log.try_print(lines.as_bytes()))
            .count();
        assert!((5..=11).contains(&accepted), "{accepted}");
        (&log).write_all(b"the agent's own\n").unwrap();
        assert_eq!(log.state().lost, 0);
    }

    #[test]
    fn a_partly_written_line_is_completed_after_an_error() {
        let (log, result_sender, lines) = log();
        (&log).write_all(b"first\n").unwrap();
        (&log).write_all(b"second\n").unwrap();
        result_sender.send(Ok(2)).unwrap();
        let full = io::Error::from_raw_os_error(libc::ENOSPC);
        result_sender.send(Err(full)).unwrap();
        assert_eq!(lines.recv_timeout(TEST_TIMEOUT).unwrap(), "fi");
        let started = Instant::now();
        let problem = loop {
            match log.problem() {
                Some(problem) => break problem,
                None => assert!(started.elapsed() < TEST_TIMEOUT),
            }
            thread::sleep(Duration::from_millis(10));
        };
        assert!(problem.contains("No space left"), "{problem}");
        assert!(
            problem.contains("2 lines are queued, 0 were lost"),
            "{problem}"
        );
        drop(result_sender);
        assert_eq!(lines.recv_timeout(TEST_TIMEOUT).unwrap(), "rst\n");
        assert_eq!(lines.recv_timeout(TEST_TIMEOUT).unwrap(), "second\n");
    }

    #[test]
    fn closing_waits_for_the_last_line_with_a_timeout() {
        let (log, result_sender, lines) = log();
        (&log).write_all(b"last\n").unwrap();
        result_sender.send(Ok(usize::MAX)).unwrap();
        log.close();
        assert_eq!(lines.try_recv().unwrap(), "last\n");

        let (log, _result_sender, _lines) = self::log();
        (&log).write_all(b"never\n").unwrap();
        let started = Instant::now();
        log.close();
        assert!(started.elapsed() < TEST_TIMEOUT);
    }

    #[test]
    fn no_line_follows_the_last_one() {
        let log = LogWriter::default();
        log.push(b"first".into());
        log.push_last(b"cause".into());
        log.push(b"consequence".into());
        assert_eq!(log.state().queue, [b"first", b"cause"]);
    }
}
