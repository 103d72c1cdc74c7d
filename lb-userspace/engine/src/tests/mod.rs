//! Tests of the whole engine, in virtual time.

pub(crate) mod fixtures;
mod reordering;
mod scenarios;
mod simulation;
