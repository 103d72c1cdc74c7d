//! Selects the faults, their times and their durations from a seed.

use std::time::Duration;

use crate::rows::random::Random;

/// Milliseconds from the start to the first fault.
const FIRST_FAULT_MS: u64 = 1500;
/// Minimum and maximum milliseconds between the starts of two faults. Faults may overlap.
const PAUSE_MS: [u64; 2] = [600, 2400];

/// The node for a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultTarget {
    /// The current leader.
    Leader,
    /// The node with this ID.
    Node(usize),
}

/// A fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Kill a node with SIGKILL, then restart it.
    Kill(FaultTarget),
    /// End a node with SIGTERM, then restart it.
    Terminate(FaultTarget),
    /// Stop a node with SIGSTOP, then continue it.
    Suspend(FaultTarget),
    /// Stop a node repeatedly for longer than a heartbeat interval, as if it had a slow disk.
    Stutter(FaultTarget),
    /// Disconnect a node from the other nodes. The balancer and the clients can still reach it.
    Isolate(FaultTarget),
    /// Disconnect a node from one other node.
    Disconnect(FaultTarget),
    /// Take a node's link down.
    Unplug(FaultTarget),
    /// Kill the agent with SIGKILL, then restart it.
    KillAgent,
    /// Stop the agent with SIGSTOP, then continue it.
    SuspendAgent,
    /// Take the balancer's link down.
    UnplugBalancer,
    /// Restart the agent with a log on a full disk.
    FillLog,
    /// Prevent the agent from opening more files.
    ExhaustFiles,
    /// Remove the VIP from the balancer.
    RemoveVip,
    /// Remove the agent's pinned maps and links, which detaches its program.
    RemovePins,
    /// Change the MAC address of a node.
    ChangeMacAddress(FaultTarget),
    /// Reload the agent with another configuration.
    Reload,
    /// Transfer the leadership to another node.
    HandOver,
    /// Kill all nodes at once, then restart them.
    KillAll,
}

impl Fault {
    /// Returns each fault once, with a random node if it needs one.
    fn one_of_each(random: &mut Random, nodes: usize) -> Vec<Self> {
        let mut victim = || match random.once_in(2) {
            true => FaultTarget::Leader,
            false => FaultTarget::Node(1 + random.below(nodes)),
        };
        vec![
            Self::Kill(victim()),
            Self::Terminate(victim()),
            Self::Suspend(victim()),
            Self::Stutter(victim()),
            Self::Isolate(victim()),
            Self::Disconnect(victim()),
            Self::Unplug(victim()),
            Self::KillAgent,
            Self::SuspendAgent,
            Self::UnplugBalancer,
            Self::FillLog,
            Self::ExhaustFiles,
            Self::RemoveVip,
            Self::RemovePins,
            Self::ChangeMacAddress(victim()),
            Self::Reload,
            Self::HandOver,
            Self::KillAll,
        ]
    }

    /// Returns the minimum and maximum duration in milliseconds. The range includes times that are
    /// shorter and longer than a check or an election.
    fn duration_ms(self) -> [u64; 2] {
        match self {
            Self::Kill(_) => [50, 1500],
            Self::Terminate(_) => [0, 300],
            Self::Suspend(_) => [50, 2500],
            Self::Stutter(_) => [1000, 3000],
            Self::Isolate(_) | Self::Disconnect(_) => [300, 2500],
            Self::Unplug(_) => [20, 2000],
            Self::KillAgent => [0, 1500],
            Self::SuspendAgent | Self::UnplugBalancer => [50, 1500],
            Self::FillLog => [500, 2500],
            Self::ExhaustFiles => [50, 1500],
            Self::Reload
            | Self::HandOver
            | Self::RemoveVip
            | Self::RemovePins
            | Self::ChangeMacAddress(_) => [0, 0],
            Self::KillAll => [0, 500],
        }
    }
}

/// A fault in the schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    /// Start time, relative to the start of the schedule.
    pub at: Duration,
    /// Duration.
    pub duration: Duration,
    /// The fault.
    pub fault: Fault,
}

/// Returns the faults for `seed` in the order of their start times. All end within `duration`. Each
/// kind is used once before any is used again.
pub fn schedule(seed: u64, nodes: usize, duration: Duration) -> Vec<Step> {
    let mut random = Random::new(seed);
    let mut steps = Vec::new();
    let mut unused_faults = Vec::new();
    let mut at = Duration::from_millis(FIRST_FAULT_MS);
    loop {
        if unused_faults.is_empty() {
            unused_faults = Fault::one_of_each(&mut random, nodes);
        }
        let fault: Fault = unused_faults.swap_remove(random.below(unused_faults.len()));
        let fault_duration = random_duration(&mut random, fault.duration_ms());
        if at + fault_duration > duration {
            return steps;
        }
        steps.push(Step {
            at,
            duration: fault_duration,
            fault,
        });
        at += random_duration(&mut random, PAUSE_MS);
    }
}

/// Returns a random duration in this range of milliseconds.
fn random_duration(random: &mut Random, [min_ms, max_ms]: [u64; 2]) -> Duration {
    let extra_ms = random.below((max_ms - min_ms) as usize + 1) as u64;
    Duration::from_millis(min_ms + extra_ms)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::mem::discriminant;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn the_seed_determines_the_faults() {
        assert_eq!(schedule(5, 3, MINUTE), schedule(5, 3, MINUTE));
        assert_ne!(schedule(5, 3, MINUTE), schedule(6, 3, MINUTE));
        // A shorter schedule is the start of a longer one.
        let half = schedule(5, 3, MINUTE / 2);
        assert_eq!(schedule(5, 3, MINUTE)[..half.len()], half);
    }

    #[test]
    fn every_fault_is_injected_and_ends_within_a_minute() {
        for seed in 0..100 {
            let steps = schedule(seed, 3, MINUTE);
            assert!(steps.is_sorted_by_key(|step| step.at));
            assert!(steps.iter().all(|step| step.at + step.duration <= MINUTE));
            let kinds: HashSet<_> = steps.iter().map(|step| discriminant(&step.fault)).collect();
            assert_eq!(
                kinds.len(),
                Fault::one_of_each(&mut Random::new(seed), 3).len()
            );
            for step in steps {
                let min_ms = Duration::from_millis(step.fault.duration_ms()[0]);
                let max_ms = Duration::from_millis(step.fault.duration_ms()[1]);
                assert!((min_ms..=max_ms).contains(&step.duration), "{step:?}");
            }
        }
    }
}
