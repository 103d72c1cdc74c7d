//! The long simulations. They have their own binary, so that `cargo xtask test` can compile it with
//! an optimized engine.

mod endurance {
    use lb_simulator::search::Search;
    use lb_simulator::{Level, Scenario, behaviour, catalogue};

    /// Asserts that no scenario fails, and compares the score with a row of the README.
    #[track_caller]
    fn expect_score(search: &Search, scenarios: &str) {
        assert!(!search.has_failure(), "{}", search.stories(true));
        let start = format!("| {scenarios} |");
        let mut lines = include_str!("../README.md").lines();
        let row = lines.find_map(|line| line.strip_prefix(&start)).unwrap();
        let row = row.replace([',', '%', '|'], "");
        let numbers = row.split_whitespace().map(|number| number.parse().unwrap());
        let [wrong, none, percent]: [f64; 3] = Vec::from_iter(numbers).try_into().unwrap();
        let score = search.losses().map(f64::round);
        for (now, written) in score.into_iter().zip([wrong, none]) {
            // A gain that is not written down could be lost unnoticed.
            assert!(
                (now - written).abs() <= written * percent / 100.0,
                "{scenarios}: the score is {score:?}, but tests/simulator/README.md has {:?}",
                [wrong, none]
            );
        }
    }

    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn the_table_of_behaviour_is_unchanged() {
        for page in behaviour::pages().unwrap() {
            assert!(
                page.written == page.current,
                "{}If you want this, run `cargo xtask simulate --behaviour`, and say why in the commit",
                page.changes()
            );
        }
    }

    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn the_stored_scenarios_reach_each_situation_without_a_failure() {
        let search = Search::replay(include_str!("../src/regressions.txt")).unwrap();
        assert!(!search.has_failure(), "{}", search.stories(true));
        let missed: Vec<_> = search.coverage().filter(|&(_, count)| count == 0).collect();
        assert_eq!(missed, []);
    }

    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn a_sample_of_the_incidents_has_no_failure_and_keeps_its_score() {
        // 13 has no common divisor with the number of faults.
        let sample = catalogue(0).into_iter().step_by(13);
        let search = Search::run_titled(Level::Incidents, sample);
        expect_score(&search, "every 13th incident");
    }

    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn the_scored_scenarios_keep_level_1_and_their_score() {
        let scored = Scenario::from_lines(include_str!("../src/scored.txt")).unwrap();
        let search = Search::run_scenarios(Level::Always, scored.into_iter());
        expect_score(&search, "`--file tests/simulator/src/scored.txt`");
    }

    mod extended {
        use super::*;

        #[test]
        #[ignore = "takes long: cargo xtask test endurance"]
        fn no_incident_has_a_failure() {
            let search = Search::run_incidents(0);
            expect_score(&search, "`--incidents --seed 0`");
        }

        #[test]
        #[ignore = "takes long: cargo xtask test endurance"]
        fn many_seeds_keep_level_1_and_their_score() {
            expect_score(&Search::run(0..5000), "`--seed 0 --count 5000`");
        }
    }

    /// Unlike the stored scenarios, these were not selected for what they do.
    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn consecutive_seeds_keep_level_1() {
        let search = Search::run(5000..5045);
        expect_score(&search, "`--seed 5000 --count 45`");
    }
}
