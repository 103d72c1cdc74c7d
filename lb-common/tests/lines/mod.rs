//! Tests that the hash table for connections contains what was inserted, whatever the order of the
//! steps of several CPUs.

mod cells;
mod eviction;
mod interleavings;
mod reuse;
mod sequence;
mod threads;
