//! What operators do while clients are connected: restarts, upgrades, reloads and overrides.

mod endurance;
mod extension;
mod overrides;
mod reload;
mod restarts;
