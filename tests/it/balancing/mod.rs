//! Which server gets a connection.

mod algorithms;
mod retries;
mod shares;
mod steering;
