//! `boot KERNEL PROGRAM ARGUMENT…`: runs a program of this machine on another kernel and returns
//! its exit code. Used by the suites `kernels` and `arm64`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use lb_tests::machine::Machine;

/// Run a program of this machine as root on another kernel.
#[derive(Parser)]
struct Cli {
    /// Emulate this arm64 processor of QEMU, and take all programs from --root.
    #[arg(long, value_name = "PROCESSOR", requires = "root")]
    arm64: Option<String>,
    /// Directory with the files of the arm64 machine. The program is then a path in that machine.
    #[arg(long, requires = "arm64")]
    root: Option<PathBuf>,
    /// Directory with the kernel `vmlinuz` and its modules.
    kernel: PathBuf,
    /// The program. It can use the project's binaries and kernel objects, `ip` and busybox.
    program: PathBuf,
    /// Arguments of the program.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

fn main() -> Result<ExitCode> {
    let Cli {
        arm64,
        root,
        kernel,
        program,
        arguments,
    } = Cli::parse();
    let (machine, program) = match arm64.zip(root) {
        Some((processor, root)) => (Machine::arm64(kernel, &processor, root)?, program),
        None => (Machine::new(kernel)?, program.canonicalize()?),
    };
    let status = machine.run(&program, &arguments, |line| println!("{line}"))?;
    Ok(ExitCode::from(u8::try_from(status)?))
}
