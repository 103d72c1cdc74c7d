//! Connects the engine with the threads for the other balancers.

use std::collections::BTreeSet;
use std::time::Instant;

use lb_api::{Concern, Status};
use lb_common::tables::flow::TargetVersion;
use lb_common::tables::target::{Generation, TargetId};
use lb_engine::balancer::Round;
use lb_engine::coordination::HostHealth;
use lb_engine::{Agent, Balancer, Refusal, TargetDescription};

use crate::agent::data_paths::DataPaths;
use crate::agent::run::RunError;
use crate::agent::sessions::Sessions;
use crate::peers::{AcceptedTarget, PeerLink, PeerRequest};

/// Returns the input for [`Balancer::coordinate`].
pub(super) fn read_round(
    paths: &DataPaths,
    agent: &Agent,
    sessions: &Sessions,
    host_concerns: Vec<Concern>,
) -> Round {
    let mut host = Status {
        host_concerns,
        ..Status::default()
    };
    paths.reader.describe(&mut host, agent.config());
    Round {
        links: paths.peer_status(),
        notices: paths.peers().map(PeerLink::notices).unwrap_or_default(),
        health: HostHealth {
            is_unreachable: paths.has_vip_problem(),
            is_unanswered: !host.problems.is_empty(),
            has_failed_feature: host.failed_feature().is_some()
                || !paths.problems(agent.config()).is_empty(),
        },
        // If the counters cannot be read, all targets count until their deadline.
        drained: drained_targets(paths, agent, sessions).unwrap_or_default(),
        resetting: paths.resetting(agent),
    }
}

fn drained_targets(
    paths: &DataPaths,
    agent: &Agent,
    sessions: &Sessions,
) -> Option<BTreeSet<TargetId>> {
    let (draining, busy) = (agent.draining(Instant::now()), sessions.busy());
    let last = draining.iter().map(|target| TargetId(target.id)).max()?;
    let open = paths.reader.open_connections(last).ok()?;
    let drained = draining.iter().filter(|target| {
        let service = agent.config().services.get(&target.service);
        let pause = service.and_then(|service| service.pause?.reset_at);
        let busy = pause.and(busy.get(&TargetId(target.id)));
        let spared = busy.map_or(0, |busy| busy.subscription);
        open.get(target.id as usize)
            .is_none_or(|&open| open <= spared)
    });
    Some(drained.map(|target| TargetId(target.id)).collect())
}

/// Answers a request of a replication thread.
///
/// # Errors
/// A BPF map cannot be read.
pub(super) fn answer(
    request: PeerRequest,
    engine: &mut Balancer,
    paths: &mut DataPaths,
) -> Result<(), RunError> {
    // Errors of `send` are ignored: the other balancer may have disconnected.
    match request {
        PeerRequest::Changed => paths.update_peer_ways(engine.agent()),
        PeerRequest::Describe(reply) => {
            let targets = engine.agent().describe_targets();
            let described =
                targets.map(|(id, description)| Ok((id, generation(paths, id)?, description)));
            let described: Result<Vec<_>, RunError> = described.collect();
            drop(reply.send(described?));
        }
        PeerRequest::Accept(descriptions, reply) => {
            drop(reply.send(accept_targets(engine, paths, &descriptions)?));
        }
    }
    Ok(())
}

/// Returns the kernel's generation of a target. With `[peers]`, there is always a kernel program.
fn generation(paths: &DataPaths, id: TargetId) -> Result<Generation, RunError> {
    let generation = paths
        .kernel
        .as_ref()
        .map(|kernel| kernel.tables.generation(id));
    Ok(generation.transpose()?.unwrap_or_default())
}

fn accept_targets(
    engine: &mut Balancer,
    paths: &DataPaths,
    descriptions: &[TargetDescription],
) -> Result<Vec<Result<AcceptedTarget, Refusal>>, RunError> {
    let accepted = engine.expect_connections(descriptions).into_iter();
    let accepted = accepted.map(|target| match target {
        // The generation is read in the main loop, before the next reset can increment it. If
        // the receiver thread adds connections after that reset, they have the old generation,
        // so they are reset, too.
        Ok(target) => Ok(Ok(AcceptedTarget {
            version: TargetVersion {
                target,
                generation: generation(paths, target)?,
            },
            lost_lead_at: engine.agent().lost_lead_at(target),
        })),
        Err(refusal) => Ok(Err(refusal)),
    });
    accepted.collect()
}
