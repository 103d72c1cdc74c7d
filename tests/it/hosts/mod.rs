//! Changes on the host: addresses, links and NICs are removed and added, other programs are
//! attached, and routes are unusual.

mod clocks;
mod nics;
mod pins;
mod routes;
mod settings;
mod sharing;
mod vips;
