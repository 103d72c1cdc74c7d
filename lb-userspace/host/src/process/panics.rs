//! Handling of panics, which are bugs in `lb`. A panic never leaves the agent running with a
//! missing task or thread.
//!
//! A panic ends the process. The kernel program continues, and the next agent adopts it. Exception:
//! if a server's answer causes a panic, only that check fails. Otherwise, the same answer would end
//! the next agent, too.

use std::panic::{self, AssertUnwindSafe, PanicHookInfo};
use std::{process, thread};

use futures_util::FutureExt as _;
use tracing::error;

use crate::process::log;

/// Exit code of Rust programs that panic.
const EXIT_CODE: i32 = 101;

tokio::task_local! {
    /// Set in tasks in which a panic does not end the process.
    static CATCHES_PANICS: ();
}

/// Installs a panic hook that logs the panic and ends the process.
pub fn exit_on_panic() {
    panic::set_hook(Box::new(|info| {
        log_panic(info);
        if CATCHES_PANICS.try_with(|()| ()).is_err() {
            log::flush();
            process::exit(EXIT_CODE);
        }
    }));
}

fn log_panic(info: &PanicHookInfo<'_>) {
    let thread = thread::current();
    let thread = thread.name().unwrap_or("unnamed");
    let place = info.location().map(ToString::to_string);
    let place = place.unwrap_or_default();
    let message = info.payload_as_str().unwrap_or("no message");
    error!(thread, place, "bug in lb, please report it: {message}");
}

/// Runs `future`, and returns an error if it panics. Use it for code that processes input from
/// servers or clients.
///
/// # Errors
/// The error of `future`, or a message that reports the panic.
pub fn catch_panic<T>(
    future: impl Future<Output = Result<T, String>>,
) -> impl Future<Output = Result<T, String>> {
    // An `async fn` would have room for `future` twice, and the future of each check is large.
    let scoped = CATCHES_PANICS.scope((), future);
    let caught = AssertUnwindSafe(scoped).catch_unwind();
    caught.map(|result| result.unwrap_or_else(|_| Err("bug in lb: see its log".to_owned())))
}

#[cfg(test)]
mod tests {
    use std::env;
    use std::process::{Command, Output};
    use std::time::Duration;

    use super::*;

    /// Environment variable that is set in the child process, which panics.
    const CHILD_VARIABLE: &str = "LB_TEST_VICTIM";

    /// Runs the test `name` in a child process.
    fn run_in_child(name: &str) -> Output {
        let mut command = Command::new(env::current_exe().unwrap());
        let test = format!("{}::{name}", module_path!().split_once("::").unwrap().1);
        let command = command.args(["--exact", &test, "--nocapture"]);
        command.env(CHILD_VARIABLE, "1").output().unwrap()
    }

    /// Initializes logging and the panic hook as the agent does, then runs `future`.
    fn run(future: impl Future<Output = ()>) {
        let log = log::start().unwrap();
        tracing_subscriber::fmt().with_writer(move || log).init();
        exit_on_panic();
        tokio::runtime::Runtime::new().unwrap().block_on(future);
        log::flush();
    }

    #[test]
    fn a_panic_in_any_task_or_thread_ends_the_process_with_a_message() {
        const NAME: &str = "a_panic_in_any_task_or_thread_ends_the_process_with_a_message";
        if env::var_os(CHILD_VARIABLE).is_some() {
            return run(async {
                drop(tokio::spawn(async { panic!("on purpose") }));
                tokio::time::sleep(Duration::from_secs(60)).await;
            });
        }
        let output = run_in_child(NAME);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(EXIT_CODE), "{stderr}");
        assert!(stderr.contains("bug in lb"), "{stderr}");
        assert!(stderr.contains("on purpose"), "{stderr}");
    }

    #[test]
    fn a_caught_panic_does_not_end_the_process() {
        const NAME: &str = "a_caught_panic_does_not_end_the_process";
        if env::var_os(CHILD_VARIABLE).is_some() {
            return run(async {
                let result = catch_panic(async { panic!("by a server") }).await;
                let result: Result<(), String> = result;
                assert!(result.unwrap_err().contains("bug in lb"));
                assert_eq!(catch_panic(async { Ok(7) }).await, Ok(7));
            });
        }
        let output = run_in_child(NAME);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{stderr}");
        assert!(stderr.contains("by a server"), "{stderr}");
    }
}
