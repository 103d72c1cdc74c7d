//! Replaces the crate `aya-build`, of which the build scripts of `aya-ebpf` call one function.
//!
//! For its other functions, that crate depends on serde and `cargo_metadata`. The compiler for
//! kernel programs would have to build them again, which takes longer than the programs.

use std::env::{self, VarError};

/// The result of a build script.
pub type Result<T> = std::result::Result<T, VarError>;

/// Selects the kernel's bindings for the architecture of this machine, as `aya-build` does.
///
/// # Errors
/// The caller is not a build script.
pub fn emit_bpf_target_arch_cfg() -> Result<()> {
    let host = env::var("HOST")?;
    let architecture = host.split('-').next().unwrap_or_default();
    println!("cargo::rerun-if-env-changed=HOST");
    println!("cargo::rustc-cfg=bpf_target_arch=\"{architecture}\"");
    println!("cargo::rustc-check-cfg=cfg(bpf_target_arch, values(any()))");
    Ok(())
}
