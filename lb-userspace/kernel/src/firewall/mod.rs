//! The agent's part if the host's firewall judges new connections (docs/design/0055).

mod blocked;
mod closed;
mod detours;
mod filter;
mod gate;

pub use blocked::BlockedClients;
pub use closed::ConntrackCleaner;
pub use detours::Detours;
pub use filter::ListenerFilter;
pub use gate::Gate;
