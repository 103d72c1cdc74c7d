//! Creates aya's loader without the kernel's types (BTF).
//!
//! The programs use none of these types. But before version 0.15, aya parses them for each new
//! loader, which takes a fifth of a start and half of its memory. If it cannot open their file, it
//! continues without them.

use std::{io, thread};

use aya::{EbpfLoader, VerifierLogLevel};
use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, sock_filter, sock_fprog};
use nix::errno::Errno;

/// Returns a loader that leaves the variables as they are in the object.
pub(super) fn new_loader<'a>() -> EbpfLoader<'a> {
    let mut loader = without_files(EbpfLoader::new).unwrap_or_else(|_| EbpfLoader::new());
    loader
        .btf(None)
        // The full log of a rejected program is many megabytes long, and the verifier needs minutes
        // to write it.
        .verifier_log_level(VerifierLogLevel::STATS);
    loader
}

/// Runs `function` in a thread that cannot open files.
fn without_files<T: Send>(function: impl FnOnce() -> T + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let run = || forbid_opening_files().map(|()| function());
        let result = thread::Builder::new().spawn_scoped(scope, run)?.join();
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Makes `openat` fail in the calling thread, and in no other.
fn forbid_opening_files() -> io::Result<()> {
    let instruction = |code: u32, k: u32, jf| sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    let mut filter = [
        // The number of the system call is the first word.
        instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0),
        instruction(BPF_JMP | BPF_JEQ, libc::SYS_openat as u32, 1),
        instruction(BPF_RET, libc::SECCOMP_RET_ERRNO | libc::EACCES as u32, 0),
        instruction(BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
    ];
    let program = sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };
    nix::sys::prctl::set_no_new_privs()?;
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: `program` points to `len` instructions, which the kernel copies during the call.
    Errno::result(unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn only_the_loaders_thread_cannot_open_files() {
        let open = || {
            File::open("/proc/version")
                .map(drop)
                .map_err(|it| it.kind())
        };
        let result = without_files(open).unwrap();
        assert_eq!(result, Err(io::ErrorKind::PermissionDenied));
        assert_eq!(open(), Ok(()));
    }
}
