//! What operators do while clients are connected: restarts, upgrades, reloads and overrides.

mod endurance;
mod extension;
mod overrides;
mod quiet;
mod reload;
mod restarts;
mod rolling_restart;
