//! Tests with fixed seeds.

use crate::scenario::{Kind, Scenario, ServerStep, Step};
use crate::search::{Search, shrink};
use crate::servers::System;
use crate::{milliseconds, world};

/// Seeds of fixed faults, and seeds for the situations that these miss.
const SEEDS: &[u64] = &[
    26,
    996,
    80,
    789,
    432,
    519,
    955,
    376,
    84,
    113,
    566,
    683,
    281,
    440,
    669,
    380,
    998,
    197,
    1041,
    100_914,
    3994,
    21700,
    24504,
    338,
    243,
    136,
    88,
    14141,
    14200,
    1_060_384_206,
    1_060_358_915,
    1_060_385_209,
    1_060_383_011,
    1_060_361_161,
    942_055_882,
    2_327_717_865,
    2_700_980_832,
    2_700_969_011,
    262_455_725,
    2_700_985_573,
    262_457_329,
    262_456_210,
    262_455_966,
    262_456_246,
    2_694_091_777,
];

#[test]
fn the_first_fixed_seeds_have_no_failure() {
    let search = Search::run(SEEDS[..8].iter().copied());
    assert!(!search.has_failure(), "{}", search.stories(true));
}

mod endurance {
    use super::*;

    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn the_fixed_seeds_reach_each_situation_without_a_failure() {
        let search = Search::run(SEEDS.iter().copied());
        assert!(!search.has_failure(), "{}", search.stories(true));
        let missed: Vec<_> = search.coverage().filter(|&(_, count)| count == 0).collect();
        assert_eq!(missed, []);
    }

    /// Unlike [`SEEDS`], these were not selected for what they do.
    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn consecutive_seeds_have_no_failure() {
        let search = Search::run(5000..5045);
        assert!(!search.has_failure(), "{}", search.stories(true));
    }
}

#[test]
fn the_larger_part_of_galera_gets_the_writes_back_after_it_has_lost_its_quorum() {
    let step = |delay, kind| Step {
        delay: milliseconds(delay),
        kind: Kind::Server(kind),
        server: 0,
        balancer: 0,
        duration: milliseconds(0),
    };
    let run = world::run(&Scenario {
        seed: 0,
        system: System::Galera,
        balancers: 1,
        names_one_server: false,
        latency: milliseconds(1),
        steps: vec![
            step(5000, ServerStep::Diverge),
            step(1500, ServerStep::Isolate),
            step(10_000, ServerStep::Promote),
        ],
    });
    assert!(
        run.reached.contains_key(ServerStep::Promote.word()),
        "{:?}",
        run.story
    );
    assert_eq!(run.failures, []);
}

#[test]
fn a_seed_repeats_exactly() {
    let scenario = Scenario {
        balancers: 2,
        ..Scenario::from_seed(432)
    };
    let run = world::run(&scenario);
    assert!(run.log.len() > 10 && run.story.len() > 2);
    assert_eq!(run, world::run(&scenario));
}

#[test]
fn only_the_necessary_steps_and_balancers_remain_after_shrinking() {
    let scenario = Scenario {
        balancers: 5,
        ..Scenario::from_seed(84)
    };
    let needed = [1, 4].map(|index| scenario.steps[index]);
    let fails = |scenario: &Scenario| {
        scenario.balancers > 1 && needed.iter().all(|step| scenario.steps.contains(step))
    };
    let shrunk = shrink(scenario, fails);
    assert_eq!((shrunk.balancers, &shrunk.steps[..]), (2, &needed[..]));
}
