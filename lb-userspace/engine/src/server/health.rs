//! Health of a server: UP or DOWN, from consecutive checks.
//!
//! [`Phase::after`] is a pure function. It knows no time and no roles, and gets the result of a
//! check as [`Evidence`].

/// What the result of one check means for the server's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// The check passed.
    Passed,
    /// The check failed, but the failure may be transient.
    Failed,
}

/// Health state of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// No check has finished yet. The server gets no connections, but is not DOWN.
    Unchecked,
    /// The server may get connections.
    Up {
        /// Consecutive failed checks, less than [`Thresholds::fall`].
        failures: u32,
    },
    /// The server gets no connections.
    Down {
        /// Consecutive passed checks, less than [`Thresholds::rise`].
        passes: u32,
    },
}

/// Number of consecutive checks that change the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    /// Passed checks until a DOWN server is UP.
    pub rise: u32,
    /// Failed checks until an UP server is DOWN.
    pub fall: u32,
}

impl Phase {
    /// UP without failed checks.
    pub const UP: Self = Self::Up { failures: 0 };
    /// DOWN without passed checks.
    pub const DOWN: Self = Self::Down { passes: 0 };

    /// Returns the state after one more check.
    ///
    /// The first check decides at once, regardless of `rise` and `fall`. After its start, the
    /// balancer should neither reject clients for `rise` intervals nor use a server that has not
    /// answered.
    #[must_use]
    pub const fn after(self, evidence: Evidence, Thresholds { rise, fall }: Thresholds) -> Self {
        match (self, evidence) {
            (Self::Unchecked | Self::Up { .. }, Evidence::Passed) => Self::UP,
            (Self::Unchecked, Evidence::Failed) => Self::DOWN,
            (Self::Up { failures }, Evidence::Failed) if failures + 1 < fall => Self::Up {
                failures: failures + 1,
            },
            (Self::Up { .. }, Evidence::Failed) => Self::DOWN,
            (Self::Down { passes }, Evidence::Passed) if passes + 1 < rise => {
                Self::Down { passes: passes + 1 }
            }
            (Self::Down { .. }, Evidence::Passed) => Self::UP,
            (Self::Down { .. }, Evidence::Failed) => Self::DOWN,
        }
    }

    /// Returns true if the server may get connections.
    pub const fn is_up(self) -> bool {
        matches!(self, Self::Up { .. })
    }
}

#[cfg(test)]
mod tests {
    use Evidence::{Failed, Passed};
    use Phase::{Down, Unchecked, Up};

    use super::*;

    /// All phases with all kinds of evidence, for rise 2 and fall 3.
    #[test]
    fn the_transition_table_is_complete() {
        let thresholds = Thresholds { rise: 2, fall: 3 };
        let table = [
            (Unchecked, Passed, Phase::UP),
            (Unchecked, Failed, Phase::DOWN),
            (Up { failures: 0 }, Passed, Phase::UP),
            (Up { failures: 0 }, Failed, Up { failures: 1 }),
            (Up { failures: 1 }, Passed, Phase::UP),
            (Up { failures: 1 }, Failed, Up { failures: 2 }),
            (Up { failures: 2 }, Passed, Phase::UP),
            (Up { failures: 2 }, Failed, Phase::DOWN),
            (Down { passes: 0 }, Passed, Down { passes: 1 }),
            (Down { passes: 0 }, Failed, Phase::DOWN),
            (Down { passes: 1 }, Passed, Phase::UP),
            (Down { passes: 1 }, Failed, Phase::DOWN),
        ];
        for (phase, evidence, expected) in table {
            assert_eq!(
                phase.after(evidence, thresholds),
                expected,
                "{phase:?} and {evidence:?}"
            );
        }
        let phases = [
            Unchecked,
            Up { failures: 0 },
            Up { failures: 1 },
            Up { failures: 2 },
            Down { passes: 0 },
            Down { passes: 1 },
        ];
        assert_eq!(table.len(), phases.len() * 2, "a row is missing");
    }

    #[test]
    fn with_rise_1_and_fall_1_every_check_decides() {
        let thresholds = Thresholds { rise: 1, fall: 1 };
        assert_eq!(Phase::UP.after(Failed, thresholds), Phase::DOWN);
        assert_eq!(Phase::DOWN.after(Passed, thresholds), Phase::UP);
    }

    #[test]
    fn failures_that_are_not_consecutive_never_add_up() {
        let thresholds = Thresholds { rise: 2, fall: 3 };
        let mut phase = Phase::UP;
        for _ in 0..100 {
            for evidence in [Failed, Failed, Passed] {
                phase = phase.after(evidence, thresholds);
                assert!(phase.is_up());
            }
        }
    }
}
