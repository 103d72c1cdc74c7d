//! `lab guard`: cleans up after a test run, even if the run was interrupted or killed.

use std::io;

use anyhow::Result;
use lb_lab::lab::{clean_up, kill_all_with};

/// Environment variable that marks all processes of a test run. `cargo xtask test` sets it.
const RUN_VARIABLE: &str = "LB_TEST_RUN";

/// Waits until standard input is closed, which happens when the parent process exits. Then kills
/// all processes of the test run and removes their labs.
pub fn guard(run: u32) -> Result<()> {
    io::copy(&mut io::stdin().lock(), &mut io::sink())?;
    kill_all_with(RUN_VARIABLE, &run.to_string())?;
    if lb_lab::privilege::is_privileged() {
        clean_up()?;
    }
    Ok(())
}
