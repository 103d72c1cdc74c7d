//! The long simulations. They have their own binary, so that `cargo xtask test` can compile it with
//! an optimized engine.

mod endurance {
    use lb_simulator::search::Search;
    use lb_simulator::{Level, Scenario, catalogue};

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
    fn a_sample_of_the_incidents_has_no_failure() {
        // 13 has no common divisor with the number of faults.
        let sample = catalogue(0).into_iter().step_by(13);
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
            let scored = Scenario::from_lines(include_str!("../src/scored.txt")).unwrap();
            let search = Search::run_scenarios(Level::Always, scored.into_iter());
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
