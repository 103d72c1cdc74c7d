//! What spans the two data paths, the kernel program and the proxy: their common queue, and one
//! reader for their counters and connections. Code above this folder does not need to know which of
//! them has a connection, or whether there is a kernel program.

mod queue;
mod reader;

pub use queue::ConnectionQueue;
pub use reader::{KernelReader, PathReader};
