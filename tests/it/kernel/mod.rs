//! The kernel program alone, without an agent or a network: `BPF_PROG_TEST_RUN` passes packets to
//! it, and the results are compared with those of the same code in user space.

mod connection_log;
mod counters;
mod endurance;
mod equivalence;
mod fragments;
mod headroom;
mod load;
mod order;
mod peers;
mod randomness;
mod results;
mod rows;
mod stack;
mod tc_checksums;
mod trace;
