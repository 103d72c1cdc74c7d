//! The clock for the time stamps of connections. The kernel program counts jiffies. The agent
//! synchronizes this count with the monotonic clock, before the first packet and in each sweep.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use lb_common::tables::clock::Clock;
use lb_common::tables::flow::Tick;
use lb_common::tables::layout::bytes_of;
use lb_host::process::clock::kernel_time;
use nix::time::{ClockId, clock_getres};

use crate::bpf_syscall::run_program;

/// The monotonic clock with a resolution of one jiffy.
const COARSE: ClockId = ClockId::CLOCK_MONOTONIC_COARSE;

/// Returns the current time in ticks, the unit of the time stamps of connections.
#[inline] // Into the proxy, which is optimized in every build.
pub fn now() -> Tick {
    Tick::from_nanoseconds(kernel_time(COARSE).as_nanos() as u64)
}

/// Runs `program`, which must be `lb_clock`, to set the clock of the programs that were loaded with
/// it. The first run also gives these programs the settings of the connection tables.
///
/// # Errors
/// The system call fails, or a connection table is not initialized.
pub fn set_packet_clock(program: &impl AsFd) -> io::Result<()> {
    // The resolution of this clock is the length of a jiffy.
    let jiffy_ns = Duration::from(clock_getres(COARSE)?).as_nanos() as u64;
    let result = run_program(
        program,
        bytes_of(&Clock {
            jiffy_ns,
            offset_ns: 0,
        }),
    )?;
    match result {
        0 => Err(io::Error::other("a connection table is not initialized")),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_jiffy_length_matches_a_standard_kernel_hz() {
        let jiffy = Duration::from(clock_getres(COARSE).unwrap());
        let hz = 1.0 / jiffy.as_secs_f64();
        let standard_rates = [100.0, 250.0, 300.0, 1000.0_f64];
        assert!(
            standard_rates.iter().any(|rate| (hz - rate).abs() < 0.1),
            "{hz}"
        );
    }
}
