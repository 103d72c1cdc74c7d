//! Overwrites secrets in the command line of this process, which all users of the host can read.

use std::env;
use std::ffi::{CStr, c_char};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;

unsafe extern "C" {
    /// `argv[0]`, in glibc and in musl.
    static program_invocation_name: *mut c_char;
}

/// Replaces by `x` the bytes that `find_secrets` returns for each argument. [`env::args_os`] then has
/// the changed arguments, too. Call this before the process starts a thread.
pub fn overwrite(find_secrets: impl Fn(&str) -> Vec<Range<usize>>) {
    // SAFETY: the C library sets the variable before `main`.
    let mut next = unsafe { program_invocation_name };
    for argument in env::args_os() {
        // SAFETY: the kernel stores the arguments one after the other, each with a final zero. All
        // earlier ones were found in their places.
        if next.is_null() || unsafe { CStr::from_ptr(next) }.to_bytes() != argument.as_bytes() {
            return;
        }
        // SAFETY: these bytes are on the stack of the main thread, and no reference to them exists.
        let bytes = unsafe { std::slice::from_raw_parts_mut(next.cast::<u8>(), argument.len()) };
        for secret in argument.to_str().map(&find_secrets).unwrap_or_default() {
            bytes[secret].fill(b'x');
        }
        next = next.wrapping_add(argument.len() + 1);
    }
}
