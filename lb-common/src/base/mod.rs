//! Hashing, atomic operations, memory order, and the list of verdict reasons. This code does not
//! depend on packet formats.

pub mod atomic;
pub mod flow_hash;
pub mod hash;
#[cfg(feature = "user")]
pub mod mapped;
pub mod order;
pub mod pod;
pub mod reason;
pub(crate) mod rounds;
