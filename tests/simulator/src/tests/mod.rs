//! Tests with stored scenarios and fixed seeds.

mod canaries;
mod histories;
mod twins;

use crate::checker::Level;
use crate::scenario::Scenario;
use crate::search::{Search, shrink};
use crate::world;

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
