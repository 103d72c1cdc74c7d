//! Injects random faults for half a minute with each seed: see [`lb_tests::chaos`].
//!
//! Set `LB_CHAOS_SEED` to use another seed. For a longer run, use `cargo xtask chaos`.

use std::env;
use std::path::Path;
use std::time::Duration;

use lb_tests::balancer::DataPath;
use lb_tests::chaos::episode::{Plan, data_path, run};

use crate::fixture::test_each_data_path;

/// With an odd seed, `lb` uses the `/watch` endpoint of the nodes. With an even seed, it only uses
/// health checks. The seed also selects the data path.
const SEEDS: [u64; 3] = [1, 2, 3];

test_each_data_path!(client_operations_are_linearizable_during_random_faults);

fn client_operations_are_linearizable_during_random_faults(path: DataPath) {
    let seed = env::var("LB_CHAOS_SEED").ok();
    let seed = seed.map(|seed| seed.parse().expect("LB_CHAOS_SEED must be a number"));
    let seeds = seed.map_or(SEEDS.to_vec(), |seed| vec![seed]);
    for seed in seeds.into_iter().filter(|&seed| data_path(seed) == path) {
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
