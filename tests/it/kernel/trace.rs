//! Tests the program for `lb trace` in the kernel. Its result must match the result of the same
//! code in user space, and the verdict for a real packet. It must not change maps or counters.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use lb_common::packet::nat::PartialChecksum;
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_tests::privileged;
use lb_tests::rows::family::Family;
use lb_tests::rows::kernel::Kernel;
use lb_tests::rows::{host, random, trace};

const SEEDS: u64 = 1500;

fn compare_traces<A: Family>() -> Result<()> {
    let mut kernel = Kernel::load(PartialChecksum::Finish)?;
    let mut seen_reasons = BTreeSet::new();
    for seed in 0..SEEDS {
        let (mut random, table_state, syns) = trace::tables_for_seed::<A>(seed);
        let tables = table_state.to_fake_tables();
        kernel.install(&table_state)?;
        for _ in 0..syns {
            let syn = random::syn(&mut random, &host::connections(&tables));
            let before = kernel.dump::<A>()?;
            let traced = trace::without_times(kernel.trace::<A>(&syn)?);
            let after = kernel.dump::<A>()?;
            ensure!(
                before == after,
                "seed {seed}: before:\n{before}\nafter:\n{after}"
            );
            let host_trace = trace::on_host(&tables, &syn);
            ensure!(
                traced == host_trace,
                "seed {seed}: kernel: {traced:#?}, host: {host_trace:#?}"
            );
            let observed = kernel.run_ingress(&syn)?;
            let checked = trace::check_trace(&traced, &observed);
            checked.with_context(|| format!("seed {seed}: {traced:#?}"))?;
            let _ = host::run_ingress(&tables, &syn, PartialChecksum::Finish);
            seen_reasons.insert(observed.reason);
        }
    }
    trace::check_all_reasons(&seen_reasons)
}

mod endurance {
    use super::*;

    #[test]
    fn the_kernel_trace_predicts_the_verdict_over_ipv4() {
        privileged!();
        compare_traces::<Ipv4>().unwrap();
    }

    mod extended {
        use super::*;

        #[test]
        fn the_kernel_trace_predicts_the_verdict_over_ipv6() {
            privileged!();
            compare_traces::<Ipv6>().unwrap();
        }
    }
}
