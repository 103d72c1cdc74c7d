//! The process itself: its command line, log, panics, memory, open files, state files, and systemd's
//! descriptor store. `host_events` reports changes of the host.

pub mod clock;
pub mod command_line;
pub mod descriptor_store;
pub mod host_events;
pub mod log;
pub mod memory;
pub mod open_files;
pub mod panics;
mod state_directory;
pub mod state_files;
