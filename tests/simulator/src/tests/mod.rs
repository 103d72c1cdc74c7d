//! Tests with stored scenarios and fixed seeds.

mod canaries;
mod histories;
mod twins;

use crate::checker::Level;
use crate::scenario::Scenario;
use crate::search::{Search, shrink};
use crate::{incidents, world};

fn regressions() -> impl Iterator<Item = Scenario> {
    parse(include_str!("../regressions.txt"))
}

fn scored() -> impl Iterator<Item = Scenario> {
    parse(include_str!("../scored.txt"))
}

fn parse(text: &str) -> impl Iterator<Item = Scenario> {
    Scenario::from_lines(text).unwrap().into_iter()
}

#[test]
fn the_first_stored_scenarios_have_no_failure() {
    let search = Search::run_scenarios(Level::Incidents, regressions().take(8));
    assert!(!search.has_failure(), "{}", search.stories(true));
}

mod endurance {
    use super::*;

    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn the_stored_scenarios_reach_each_situation_without_a_failure() {
        let search = Search::run_scenarios(Level::Incidents, regressions());
        assert!(!search.has_failure(), "{}", search.stories(true));
        let missed: Vec<_> = search.coverage().filter(|&(_, count)| count == 0).collect();
        assert_eq!(missed, []);
    }

    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn a_sample_of_the_incidents_has_no_failure() {
        // 13 has no common divisor with the number of faults.
        let sample = incidents::catalogue(0).into_iter().step_by(13);
        let search = Search::run_titled(Level::Incidents, sample);
        assert!(!search.has_failure(), "{}", search.stories(true));
    }

    mod extended {
        use super::*;

        #[test]
        #[ignore = "takes long: cargo xtask test endurance"]
        fn no_incident_has_a_failure() {
            let search = Search::run_incidents(0);
            assert!(!search.has_failure(), "{}", search.stories(true));
        }

        #[test]
        #[ignore = "takes long: cargo xtask test endurance"]
        fn the_scored_scenarios_keep_level_1() {
            let search = Search::run_scenarios(Level::Always, scored());
            assert!(!search.has_failure(), "{}", search.stories(true));
        }
    }

    /// Unlike the stored scenarios, these were not selected for what they do.
    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn consecutive_seeds_keep_level_1() {
        let search = Search::run(5000..5045);
        assert!(!search.has_failure(), "{}", search.stories(true));
    }
}

#[test]
fn a_scenario_is_stored_whole() {
    for scenario in (0..200).map(Scenario::from_seed) {
        assert_eq!(Scenario::from_line(&scenario.to_line()), Some(scenario));
    }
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
