//! Runs the test cases of `lb_tests::rows` in the kernel with `BPF_PROG_TEST_RUN`. Also contains
//! the tests that only apply to the kernel program.

mod connection_log;
mod counters;
mod fragments;
mod headroom;
mod load;
mod million;
mod randomness;
mod rows;
mod stack;
mod tc_checksums;
mod trace;
