//! The clock for packets. It converts jiffies, which are cheap to read, to ticks of the
//! monotonic clock.
//!
//! A jiffy has a fixed length of 1 to 10 ms, which depends on the kernel's configuration. The
//! kernel's counter does not start at 0, but five minutes before its first overflow of 32 bits. So
//! the offset to the monotonic clock must be measured. The offset stays constant, because both
//! clocks stop while the host sleeps.

use crate::tables::flow::Tick;

/// Parameters for the conversion of jiffies to ticks.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Clock {
    /// Length of a jiffy in nanoseconds.
    pub jiffy_ns: u64,
    /// Monotonic time at jiffy 0, in nanoseconds. Wraps.
    pub offset_ns: u64,
}

impl Clock {
    /// Largest deviation that is not corrected, in jiffies. It is larger than the error of a
    /// measurement, by which two simultaneous measurements can differ. A clock that followed every
    /// measurement would sometimes go backwards.
    const TOLERANCE: u64 = 4;

    /// Returns the tick at `jiffies`.
    #[inline(always)]
    #[must_use]
    pub const fn tick_at(self, jiffies: u64) -> Tick {
        Tick::from_nanoseconds(self.nanoseconds(jiffies))
    }

    /// Returns the monotonic time at `jiffies`.
    #[inline(always)]
    #[must_use]
    pub const fn nanoseconds(self, jiffies: u64) -> u64 {
        jiffies
            .wrapping_mul(self.jiffy_ns)
            .wrapping_add(self.offset_ns)
    }

    /// Returns the clock that shows `nanoseconds` at `jiffies`. If `self` is within the tolerance
    /// of that time, returns `self` unchanged.
    #[inline(always)]
    #[must_use]
    pub const fn synchronize(self, jiffies: u64, nanoseconds: u64) -> Self {
        let tolerance = Self::TOLERANCE * self.jiffy_ns;
        let deviation = nanoseconds.wrapping_sub(self.nanoseconds(jiffies));
        if deviation.wrapping_add(tolerance) <= 2 * tolerance {
            return self;
        }
        Self {
            jiffy_ns: self.jiffy_ns,
            offset_ns: self.offset_ns.wrapping_add(deviation),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    /// Returns the kernel's counter at boot: five minutes before 32 bits overflow.
    const fn jiffies_at_boot(hz: u64) -> u64 {
        (1 << 32) - 300 * hz
    }

    /// Returns the number of ticks between `found` and `expected`.
    fn tick_distance(found: Tick, expected: Tick) -> u32 {
        let ticks = found.0.wrapping_sub(expected.0);
        ticks.min(ticks.wrapping_neg())
    }

    proptest! {
        #[test]
        fn packet_time_matches_the_monotonic_clock(
            hz in prop::sample::select(vec![100_u64, 250, 300, 1000]),
            // Up to ten years, so that both jiffies and ticks overflow 32 bits.
            set_at in 0..315_000_000 * SECOND, later in 0..315_000_000 * SECOND,
            // Time before the first jiffy.
            boot in 0..10 * SECOND,
        ) {
            let jiffy_ns = (SECOND + hz / 2) / hz;
            let jiffies = |nanoseconds: u64| jiffies_at_boot(hz) + nanoseconds / jiffy_ns;
            let clock = Clock { jiffy_ns, offset_ns: 0 }.synchronize(jiffies(set_at), boot + set_at);
            for at in [set_at, set_at + later] {
                let tolerance = u32::try_from(jiffy_ns / Tick::NANOSECONDS + 1).unwrap();
                prop_assert!(tick_distance(clock.tick_at(jiffies(at)), Tick::from_nanoseconds(boot + at)) <= tolerance);
            }
        }
    }

    #[test]
    fn only_a_wrong_clock_is_corrected() {
        let jiffy_ns = 4_000_000;
        let jiffies = jiffies_at_boot(250);
        let clock = Clock {
            jiffy_ns,
            offset_ns: 0,
        }
        .synchronize(jiffies, SECOND);
        assert_eq!(clock.tick_at(jiffies), Tick::from_nanoseconds(SECOND));
        for close_time in [SECOND - 4 * jiffy_ns, SECOND + 4 * jiffy_ns] {
            assert_eq!(clock.synchronize(jiffies, close_time), clock);
        }
        for distant_time in [
            SECOND / 2,
            SECOND - 5 * jiffy_ns,
            SECOND + 5 * jiffy_ns,
            7 * SECOND,
        ] {
            assert_eq!(
                clock.synchronize(jiffies, distant_time).tick_at(jiffies),
                Tick::from_nanoseconds(distant_time)
            );
        }
    }
}
