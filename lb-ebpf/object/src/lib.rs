//! The compiled kernel programs, as bytes. `build.rs` compiles them from `lb-ebpf`, so a plain
//! `cargo build` is enough for the crates that embed them. With the feature `empty`, the programs
//! have no bytes, and no eBPF toolchain is needed.

/// Bytes with the alignment that an ELF file needs in memory.
#[repr(C, align(32))]
struct Aligned<T: ?Sized>(T);

macro_rules! object {
    ($name:literal) => {{
        static OBJECT: &Aligned<[u8]> =
            &Aligned(*include_bytes!(concat!(env!("OUT_DIR"), "/", $name)));
        &OBJECT.0
    }};
}

/// The programs of the balancer.
pub static LB: &[u8] = object!("lb-ebpf");

/// The programs of the lab.
pub static LAB: &[u8] = object!("lab-ebpf");

/// The programs of the benchmarks.
pub static BENCH: &[u8] = object!("bench-ebpf");
