//! Tells the crate whether it is optimized, for which rustc has no `cfg`.

use std::env;

fn main() {
    // `cargo xtask run` only sees the files that cargo lists for `lb`, and must notice new
    // dependencies.
    println!("cargo::rerun-if-changed=../../Cargo.lock");
    println!("cargo::rustc-check-cfg=cfg(optimized)");
    if env::var("OPT_LEVEL").is_ok_and(|level| level != "0") {
        println!("cargo::rustc-cfg=optimized");
    }
}
