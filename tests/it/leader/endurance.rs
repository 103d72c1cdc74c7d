//! Injects random faults for half a minute with each layout: see [`lb_tests::chaos`].
//!
//! Set `LB_CHAOS_SEED` to use another seed. For a longer run, use `cargo xtask chaos`.

mod client_operations_are_linearizable_during_random_faults {
    use std::env;
    use std::path::Path;
    use std::time::Duration;

    use lb_tests::chaos::episode::{Plan, run};
    use lb_tests::chaos::layout::Layout;
    use lb_tests::privileged;

    /// Runs the episodes one after the other, because each needs most of a CPU. With an odd seed,
    /// `lb` uses the `/watch` endpoint of the nodes. With an even seed, it only uses health checks.
    fn run_episodes(episodes: &[(Layout, u64)]) {
        privileged!();
        for &(layout, default_seed) in episodes {
            let seed = env::var("LB_CHAOS_SEED").map_or(default_seed, |seed| {
                seed.parse().expect("LB_CHAOS_SEED must be a number")
            });
            println!("layout {layout}, LB_CHAOS_SEED={seed}");
            let plan = Plan {
                seed,
                layout,
                faults: Duration::from_secs(25),
                out: Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/chaos"),
            };
            match run(&plan, &mut |what| println!("{what}")) {
                Ok(summary) => println!("{summary}"),
                Err(error) => panic!("layout {layout}, seed {seed}: {error:#}"),
            }
        }
    }

    #[test]
    fn one_balancer() {
        run_episodes(&[(Layout::Single, 1)]);
    }

    mod extended {
        use super::*;

        #[test]
        fn without_watches_and_with_the_proxy() {
            run_episodes(&[(Layout::Single, 2), (Layout::Proxy, 3)]);
        }

        #[test]
        fn three_balancers() {
            run_episodes(&[
                (Layout::Dedicated, 1),
                (Layout::Direct, 4),
                (Layout::Nat, 5),
            ]);
        }
    }
}
