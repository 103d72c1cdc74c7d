//! The contents of the kernel's tables.
//!
//! `desired` computes what the tables should contain, and `plan` computes the steps from the
//! `installed` contents to the desired contents. `maglev` and `sequence` fill the slots of a
//! service, `slot_allocator` allocates ranges for these slots, and `ids` assigns the IDs of targets
//! and services.

pub(crate) mod desired;
mod ids;
pub mod installed;
mod maglev;
pub mod plan;
mod sequence;
mod slot_allocator;
