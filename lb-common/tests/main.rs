//! The tests of the policy and its tables. They are one program, so that the policy is compiled once.

mod connections;
mod fences;
mod lines;
mod modes;
mod rewriting;
