//! Shows that no decision can pass all scenarios: in two worlds with the same answers, the checker
//! demands opposite writers.

use lb_checks::probe::interpret::Answers;
use lb_engine::TICK;

use crate::checker::Symptom;
use crate::scenario::{Kind, Scenario};
use crate::servers::{Power, Role, Servers};
use crate::{Time, seconds, world};

/// Returns the servers at `end`, and what the named ones have answered in each tick. A balancer cannot
/// tell the IDs of two unknown servers apart.
fn answers(scenario: &Scenario, end: Time) -> (Servers, Vec<String>) {
    let (mut servers, mut answers) = (Servers::new(scenario.system), Vec::new());
    let (mut steps, mut last_step) = (scenario.steps.iter().peekable(), world::WARM_UP);
    while servers.now < end {
        while let Some(step) = steps.next_if(|step| servers.now == last_step + step.delay) {
            let Kind::Server(kind) = step.kind else {
                unreachable!()
            };
            servers.apply(kind, step).unwrap();
            last_step = servers.now;
        }
        answers.extend((1..=3).map(|host| {
            let mut word = servers.word(host);
            word.source = word.source.map(|source| source.min(4));
            match servers.nodes[host].power {
                Power::Running => format!(
                    "{} {:?}",
                    word.results(),
                    ["/primary", "/replica"].map(|path| word.page(path))
                ),
                power => format!("{power:?}"),
            }
        }));
        servers.advance(servers.now + TICK);
    }
    (servers, answers)
}

#[test]
fn a_writable_replica_answers_like_a_primary_with_an_outside_source() {
    let stored = |seed| {
        let mut scenarios = super::regressions().chain(super::scored());
        scenarios.find(|scenario| scenario.seed == seed).unwrap()
    };
    let (replica, primary, end) = (stored(11), stored(12), seconds(40));
    let [(first, said), (second, also_said)] = [&replica, &primary].map(|it| answers(it, end));
    assert_eq!(said.iter().zip(&also_said).find(|(a, b)| a != b), None);
    assert!(first.nodes[2].role == Role::Replica && second.is_true_leader(2));

    let failures = [replica, primary]
        .map(|scenario| world::run(&scenario).failures)
        .concat();
    assert!(failures.iter().any(|failure| {
        failure.at < end && matches!(failure.symptom, Symptom::DeposedWriter | Symptom::Outage)
    }));
}

#[test]
fn without_terms_a_reused_host_answers_like_a_successor() {
    let reuse = "0 raft 1 1: 0 Replace 0 0 0, 5000 Reuse 0 0 0";
    let election =
        "0 raft 1 1: 0 PowerOff 1 0 0, 5000 Start 0 0 0, 0 Isolate 0 0 0, 0 Promote 0 0 0";
    let [(first, said), (second, also_said)] =
        [reuse, election].map(|line| answers(&Scenario::from_line(line).unwrap(), seconds(30)));
    assert_eq!(said.iter().zip(&also_said).find(|(a, b)| a != b), None);
    assert_eq!((first.cluster().leader, second.cluster().leader), (1, 2));
}

#[test]
fn a_switchover_in_a_pair_changes_no_answer() {
    let pair = "0 mysql 1 1: 0 RestartWritable 1 0 0, 5000 Pair 0 0 0, 0 Stop 2 0 0";
    let [(first, said), (second, also_said)] = [pair, &format!("{pair}, 5000 Switchover 0 0 0")]
        .map(|line| answers(&Scenario::from_line(line).unwrap(), seconds(30)));
    assert_eq!(said.iter().zip(&also_said).find(|(a, b)| a != b), None);
    assert_eq!((first.cluster().leader, second.cluster().leader), (1, 2));
}
