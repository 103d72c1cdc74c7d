//! The faults of `lb` that the simulator finds, and that are not fixed yet.
//!
//! A failure belongs to the first fault that has its system, its symptom and one of its
//! circumstances. Any other failure fails the run. Delete a fault here when you fix it.

use crate::checker::Circumstance::{self, *};
use crate::checker::Failure;
use crate::checker::Symptom::{self, *};
use crate::servers::System::{self, *};

#[derive(Debug, PartialEq, Eq)]
pub struct KnownFault {
    pub name: &'static str,
    systems: &'static [System],
    /// The first symptom is the one in `name`. The others come with it.
    pub symptoms: &'static [Symptom],
    circumstance: Circumstance,
    /// A seed that shows the first symptom.
    pub seed: u64,
}

pub const KNOWN_FAULTS: &[KnownFault] = &[
    KnownFault {
        name: "the VIP stays on a balancer that cannot reach the leader",
        systems: System::ALL,
        symptoms: &[MisplacedVip],
        circumstance: Unreachable,
        seed: 26,
    },
    KnownFault {
        name: "a balancer that cannot reach its peers' Galera node serves no writes",
        systems: &[Galera],
        symptoms: &[Outage, MisplacedVip],
        circumstance: PeersServerUnreachable,
        seed: 996,
    },
];

/// Returns the index of the fault that explains a failure.
pub fn find(system: System, failure: &Failure) -> Option<usize> {
    KNOWN_FAULTS.iter().position(|fault| {
        fault.systems.contains(&system)
            && fault.symptoms.contains(&failure.symptom)
            && failure.circumstances.contains(&fault.circumstance)
    })
}
