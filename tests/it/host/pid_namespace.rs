//! `lb` in a PID namespace whose process group is outside, as after `unshare` or `nsenter`.

use std::process::Command;

use lb_tests::balancer::DataPath;
use lb_tests::{binaries, privileged};

use crate::fixture::Site;

#[test]
fn a_trial_runs_without_a_visible_process_group() {
    privileged!();
    let site = Site::on(DataPath::Proxy).start();
    let mut unshare = Command::new("unshare");
    unshare.args(["--pid", "--fork", "--kill-child"]);
    unshare.arg(binaries::find("lb").unwrap());
    unshare.args(["try", "--duration", "1s"]);
    unshare.arg(site.balancer.configuration());
    let output = site.lab.balancer().output(&mut unshare).unwrap();
    assert!(output.status.success(), "{output:?}");
}
