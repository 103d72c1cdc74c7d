//! Transfers data to an echo server and back, and compares every byte. The amount is fixed, or the
//! transfer runs until it is stopped.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::lease::Lease;
use crate::lab::{Namespace, join_result};

/// Timeout for a transfer without progress.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes for each read and write.
const CHUNK: usize = 64 * 1024;

/// Sends `bytes` bytes from `namespace` to the echo server at `target`, compares the returned data,
/// and returns the duration.
///
/// # Errors
/// The connection fails, makes no progress for ten seconds, or returns a different byte.
pub fn echo(
    namespace: &Namespace,
    target: impl Into<SocketAddr>,
    bytes: usize,
    seed: u64,
) -> Result<Duration> {
    let target = target.into();
    namespace.enter(|| {
        let started = Instant::now();
        let mut remaining = bytes;
        let next_length = || {
            let length = remaining.min(CHUNK);
            remaining -= length;
            length
        };
        let received = AtomicUsize::new(0);
        exchange(&connect(target)?, seed, next_length, &received)?;
        let received = received.into_inner();
        ensure!(
            received == bytes,
            "{received} of {bytes} bytes were returned"
        );
        Ok(started.elapsed())
    })
}

/// A transfer that runs until it is stopped, or until [`Transfer::received`] was not called for
/// three minutes.
#[derive(Debug)]
pub struct Transfer {
    lease: Lease,
    received: Arc<AtomicUsize>,
    work: JoinHandle<Result<()>>,
}

impl Transfer {
    /// Connects from `namespace` to the echo server at `target` and starts the transfer.
    pub fn start(namespace: &Namespace, target: impl Into<SocketAddr>, seed: u64) -> Self {
        let target = target.into();
        let lease = Lease::new();
        let received = Arc::new(AtomicUsize::new(0));
        let (thread_lease, counter) = (lease.clone(), Arc::clone(&received));
        let work = namespace.background(move || {
            let next_length = || {
                // At full speed, the transfer would take the CPU from what the test does meanwhile.
                thread::sleep(Duration::from_millis(5));
                if thread_lease.is_active() { CHUNK } else { 0 }
            };
            exchange(&connect(target)?, seed, next_length, &counter)
        });
        Self {
            lease,
            received,
            work,
        }
    }

    /// Returns how many bytes have come back correctly so far.
    pub fn received(&self) -> usize {
        self.lease.renew();
        self.received.load(Ordering::Relaxed)
    }

    /// Stops sending, waits for the last byte, and returns how many bytes have come back.
    ///
    /// # Errors
    /// The connection failed, made no progress for ten seconds, or returned a different byte.
    pub fn stop(self) -> Result<usize> {
        self.lease.end();
        join_result(self.work.join())?;
        Ok(self.received.load(Ordering::Relaxed))
    }
}

fn connect(target: SocketAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&target, TIMEOUT)
        .with_context(|| format!("cannot connect to {target}"))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Sends chunks with the lengths that `next_length` returns, until it returns 0. Then shuts down
/// the sending side of the connection. Compares all data that comes back.
fn exchange(
    stream: &TcpStream,
    seed: u64,
    next_length: impl FnMut() -> usize + Send,
    received: &AtomicUsize,
) -> Result<()> {
    let mut sender = stream.try_clone()?;
    let mut receiver = stream.try_clone()?;
    thread::scope(|scope| {
        let send_thread = scope.spawn(move || send(&mut sender, seed, next_length));
        let comparison = compare(&mut receiver, seed, received);
        if comparison.is_err() {
            // Stop the sender, because its data is no longer read.
            let _ = stream.shutdown(Shutdown::Both);
        }
        let sent = send_thread.join();
        comparison?;
        let (sent, received) = (join_result(sent)?, received.load(Ordering::Relaxed));
        ensure!(sent == received, "{received} of {sent} bytes were returned");
        Ok(())
    })
}

/// Returns the number of bytes sent.
fn send(
    stream: &mut TcpStream,
    seed: u64,
    mut next_length: impl FnMut() -> usize,
) -> Result<usize> {
    let mut random = RandomBytes(seed);
    let mut buffer = vec![0; CHUNK];
    let mut sent = 0;
    loop {
        let length = next_length();
        if length == 0 {
            break;
        }
        random.fill(&mut buffer[..length]);
        stream.write_all(&buffer[..length]).context("cannot send")?;
        sent += length;
    }
    stream
        .shutdown(Shutdown::Write)
        .context("cannot close the connection")?;
    Ok(sent)
}

fn compare(stream: &mut TcpStream, seed: u64, received: &AtomicUsize) -> Result<()> {
    let mut random = RandomBytes(seed);
    let mut buffer = vec![0; CHUNK];
    let mut expected = vec![0; CHUNK];
    let mut offset = 0;
    loop {
        let length = stream
            .read(&mut buffer)
            .with_context(|| format!("cannot receive after {offset} bytes"))?;
        if length == 0 {
            return Ok(());
        }
        random.fill(&mut expected[..length]);
        let first_difference = (0..length).find(|&index| buffer[index] != expected[index]);
        if let Some(index) = first_difference {
            anyhow::bail!("byte {} is wrong", offset + index);
        }
        offset += length;
        received.store(offset, Ordering::Relaxed);
    }
}

/// Reproducible pseudorandom bytes (SplitMix64). Unlike a repeating pattern, they reveal a
/// misplaced segment.
struct RandomBytes(u64);

impl RandomBytes {
    /// Fills `buffer` with the next bytes. The sequence does not depend on the size of the buffers.
    fn fill(&mut self, buffer: &mut [u8]) {
        for byte in buffer {
            self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut mixed = self.0;
            mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            *byte = (mixed >> 56) as u8;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_bytes_do_not_depend_on_the_buffer_size() {
        let mut single_fill = [0; 100];
        RandomBytes(7).fill(&mut single_fill);
        let mut parts = [0; 100];
        let mut random = RandomBytes(7);
        for part in parts.chunks_mut(33) {
            random.fill(part);
        }
        assert_eq!(single_fill, parts);
        let mut other_seed = [0; 100];
        RandomBytes(8).fill(&mut other_seed);
        assert_ne!(single_fill, other_seed);
    }
}
