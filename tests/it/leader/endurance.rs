//! Injects random faults for half a minute with each seed: see [`lb_tests::chaos`].
//!
//! Set `LB_CHAOS_SEED` to use another seed. For a longer run, use `cargo xtask chaos`.

use std::env;
use std::path::Path;
use std::time::Duration;

use lb_tests::chaos::episode::{Plan, run};
use lb_tests::privileged;

/// With an odd seed, `lb` uses the `/watch` endpoint of the nodes. With an even seed, it only uses
/// health checks.
const SEEDS: [u64; 2] = [1, 2];

#[test]
fn client_operations_are_linearizable_during_random_faults() {
    privileged!();
    let seed = env::var("LB_CHAOS_SEED").ok();
    let seed = seed.map(|seed| seed.parse().expect("LB_CHAOS_SEED must be a number"));
    for seed in seed.map_or(SEEDS.to_vec(), |seed| vec![seed]) {
        println!("LB_CHAOS_SEED={seed}");
        let plan = Plan {
            seed,
            faults: Duration::from_secs(25),
            out: Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/chaos"),
        };
        match run(&plan, &mut |what| println!("{what}")) {
            Ok(summary) => println!("{summary}"),
            Err(error) => panic!("seed {seed}: {error:#}"),
        }
    }
}
