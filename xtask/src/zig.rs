//! Installs zig as a C compiler and linker. It knows the symbols of every glibc version on every
//! architecture, and needs no root.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use anyhow::Result;

use crate::architecture::Architecture;
use crate::python;
use crate::workspace::Workspace;

/// The oldest glibc that the packages support: that of RHEL 8. The version is repeated in the
/// dependencies of the Debian package.
pub const GLIBC: &str = "2.28";
/// Version of zig on PyPI.
const VERSION: &str = "0.17.1";
/// Shell code that removes an argument which rustc passes for arm64, and which zig rejects. It asks for
/// a workaround for early revisions of the Cortex-A53.
const REMOVE_UNSUPPORTED: &str = r#"for argument; do
    shift
    [ "$argument" = -Wl,--fix-cortex-a53-843419 ] || set -- "$@" "$argument"
done"#;

/// The host's compiler builds the C code for its own architecture. Since glibc 2.38, its headers rename
/// these two functions of AWS-LC. The new ones only differ in that they accept the prefix `0b`.
const RENAMED_FUNCTIONS: &str = r"#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>

long __isoc23_strtol(const char *text, char **end, int base) {
    return strtol(text, end, base);
}

int __isoc23_sscanf(const char *text, const char *format, ...) {
    va_list arguments;
    va_start(arguments, format);
    int count = vsscanf(text, format, arguments);
    va_end(arguments);
    return count;
}
";

/// Returns a C file with the functions that [`GLIBC`] lacks. It is an argument for the linker.
pub fn write_missing_functions(workspace: &Workspace) -> Result<PathBuf> {
    let path = workspace.output_directory("package").join("renamed.c");
    fs::write(&path, RENAMED_FUNCTIONS)?;
    Ok(path)
}

/// Returns a compiler and linker for [`GLIBC`] that is called like `cc`.
pub fn compiler(workspace: &Workspace, architecture: Architecture) -> Result<PathBuf> {
    let name = format!("cc-{}", architecture.debian_name());
    let target = format!("{}-linux-gnu.{GLIBC}", architecture.linux_name());
    // The target comes last, because build scripts pass Rust's name of it, which zig does not know.
    // By default, zig adds checks to unoptimized code that need its own runtime library.
    let arguments = format!("cc \"$@\" -target {target} -fno-sanitize=undefined");
    write_script(workspace, &name, &arguments)
}

/// Returns a program that is called like `ar`, for the object files of any architecture.
pub fn archiver(workspace: &Workspace) -> Result<PathBuf> {
    write_script(workspace, "ar", "ar \"$@\"")
}

/// Writes a script that calls zig, because rustc accepts only a path without arguments. Installs
/// zig if necessary.
fn write_script(workspace: &Workspace, name: &str, arguments: &str) -> Result<PathBuf> {
    let packages = workspace.output_directory("package");
    let directory = packages.join(format!("zig-{VERSION}"));
    let zig = directory.join("ziglang/zig");
    if !zig.exists() {
        python::install(&format!("ziglang=={VERSION}"), &directory)?;
    }
    let script = directory.join(name);
    let zig = zig.display();
    let text = format!("#!/bin/sh\n{REMOVE_UNSUPPORTED}\nexec '{zig}' {arguments}\n");
    fs::write(&script, text)?;
    fs::set_permissions(&script, Permissions::from_mode(0o755))?;
    Ok(script)
}
