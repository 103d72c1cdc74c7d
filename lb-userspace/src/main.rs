//! The program `lb`. The code is in `cli`; this crate only adds the manual, so it compiles in seconds.

use std::process::ExitCode;

fn main() -> ExitCode {
    lb_userspace::manual::install(lb_userspace::manual::pages!());
    lb_userspace::cli::main()
}
