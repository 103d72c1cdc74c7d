//! Runs the test cases of `lb_tests::rows` in the kernel with `BPF_PROG_TEST_RUN`. Also contains
//! the tests that only apply to the kernel program.

mod chance;
mod counters;
mod endings;
mod load;
mod million;
mod room;
mod rows;
mod stack;
mod trace;
