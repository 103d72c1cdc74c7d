//! Tests the tracer with random tables: it must predict the verdict for a connection, and must not
//! change the tables.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use lb_common::fake::{FakePacket, FakeTables, trace};
use lb_common::tables::layout::read_from;
use lb_common::tables::limit::SourceState;
use lb_common::tables::service::SourceKey;
use lb_common::tables::target::Mode;
use lb_common::tables::trace::Trace;
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::Ipv4;
use lb_common::wire::frame::Headers;

use super::ObservedPacket;
use super::connections::FAR_FUTURE;
use super::family::Family;
use super::frame::ETH;
use super::host::NOW;
use super::random::{self, Random};
use super::table_state::{CLIENT, NIC, SECOND_TARGET, SERVICE, TARGET, TableState};

/// All verdict reasons that a SYN can have, except for race conditions.
pub const REASONS: [Reason; 15] = [
    Reason::NotOurs,
    Reason::Forward,
    Reason::Opened,
    Reason::SynRetransmitted,
    Reason::SynUnanswered,
    Reason::Redispatched,
    Reason::NoTarget,
    Reason::TableFull,
    Reason::PortsExhausted,
    Reason::ServersFull,
    Reason::ServiceFull,
    Reason::SourceFull,
    Reason::TooBig,
    Reason::SourceRate,
    Reason::Denied,
];

/// Returns random tables for `seed`, and the maximum number of SYNs for them. With short timeouts,
/// only one SYN is allowed: its entry expires immediately in the kernel, but not on the host, where
/// the clock does not advance.
#[must_use]
pub fn tables_for_seed<A: Family>(seed: u64) -> (Random, TableState<A>, usize) {
    let mut random = Random::new(seed);
    let mut tables = random::random_tables(&mut random);
    let mut syns = 4;
    if random.once_in(3) {
        (tables, syns) = (tables.with_short_timeouts(), 1);
    }
    if random.once_in(3) {
        tables = near_limits(&mut random, tables);
    }
    (random, tables.translate(), syns)
}

/// Adds connections of the client and the servers, so that they are close to their limits.
fn near_limits(random: &mut Random, mut tables: TableState) -> TableState {
    for target in tables.targets.values_mut() {
        target.connections_max = random.one_of(&[0, 1, 1]);
    }
    for id in [TARGET, SECOND_TARGET] {
        tables
            .connections
            .open
            .insert(id, random.one_of(&[0, 1, 1]));
    }
    let client = SourceKey::new(Ipv4::map_address(CLIENT.0), SERVICE);
    let source_state = SourceState {
        connections: random.one_of(&[0, 1]),
        next_due_us: random.one_of(&[0, FAR_FUTURE]),
        reserved: 0,
    };
    tables.connections.sources.insert(client, source_state);
    tables.service(|service| service.source_connections_max = 1)
}

/// Returns the trace of a SYN on the host.
#[must_use]
pub fn on_host<A: Family>(tables: &FakeTables<A>, syn: &[u8]) -> Trace<A> {
    let mut packet = FakePacket::arriving(syn, NIC);
    without_times(trace(&mut packet, tables, NOW))
}

/// Removes the times from a trace.
#[must_use]
pub fn without_times<A: Family>(mut trace: Trace<A>) -> Trace<A> {
    trace.checked_at_us = 0;
    trace.source.next_due_us = if trace.source.next_due_us == 0 {
        0
    } else {
        FAR_FUTURE
    };
    trace
}

/// Checks that a SYN had the result that `trace` has predicted.
///
/// # Errors
/// Describes the difference.
pub fn check_trace<A: Family>(trace: &Trace<A>, observed: &ObservedPacket) -> Result<()> {
    let predicted = Reason::from_number(trace.reason).context("no reason")?;
    // For a queued connection, the trace has the reason why the connection has to wait.
    let waits = observed.reason == Reason::Queued && predicted.can_wait();
    ensure!(
        predicted == observed.reason || waits,
        "the trace predicted {predicted:?}, but the result was {observed:?}"
    );
    if !predicted.is_forwarded() || trace.mode == Mode::Ipip as u8 {
        return Ok(());
    }
    let frame = observed
        .frame
        .as_ref()
        .context("a packet without a frame was sent")?;
    let headers = frame.get(ETH..).and_then(read_from::<Headers<A::Header>>);
    let key = headers.context("the frame is too short")?.key();
    ensure!(
        key == trace.rewrite,
        "the trace has {:?}, but the sent packet {key:?}",
        trace.rewrite
    );
    Ok(())
}

/// Checks that each reason in [`REASONS`] has occurred.
///
/// # Errors
/// Lists the missing reasons.
pub fn check_all_reasons(seen_reasons: &BTreeSet<Reason>) -> Result<()> {
    let missing: Vec<_> = REASONS
        .iter()
        .filter(|reason| !seen_reasons.contains(reason))
        .collect();
    ensure!(missing.is_empty(), "no SYN with the results {missing:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use lb_common::packet::nat::PartialChecksum;
    use lb_common::wire::addr::Ipv6;

    use super::*;
    use crate::rows::host;

    fn check_traces<A: Family>(seeds: Range<u64>) -> Result<()> {
        let mut seen_reasons = BTreeSet::new();
        for seed in seeds {
            let (mut random, state, syns) = tables_for_seed::<A>(seed);
            let tables = state.to_fake_tables();
            for _ in 0..syns {
                let syn = random::syn(&mut random, &host::connections(&tables));
                let (before, turns) = (host::connections(&tables), tables.turns.clone());
                let trace = on_host(&tables, &syn);
                ensure!(
                    host::connections(&tables) == before,
                    "seed {seed}: the trace changed a table"
                );
                ensure!(
                    tables.turns == turns,
                    "seed {seed}: the trace changed a round-robin counter"
                );
                let observed = host::run_ingress(&tables, &syn, PartialChecksum::Finish);
                check_trace(&trace, &observed)
                    .with_context(|| format!("seed {seed}: {trace:#?}"))?;
                seen_reasons.insert(observed.reason);
            }
        }
        check_all_reasons(&seen_reasons)
    }

    #[test]
    fn a_trace_predicts_the_verdict_over_ipv4() {
        check_traces::<Ipv4>(0..500).unwrap();
    }

    #[test]
    fn a_trace_predicts_the_verdict_over_ipv6() {
        check_traces::<Ipv6>(0..500).unwrap();
    }

    mod endurance {
        use super::*;

        mod extended {
            use super::*;

            #[test]
            #[ignore = "takes long: cargo xtask test endurance"]
            fn a_trace_predicts_the_verdict_with_many_tables() {
                check_traces::<Ipv4>(500..5000).unwrap();
                check_traces::<Ipv6>(500..5000).unwrap();
            }
        }
    }
}
