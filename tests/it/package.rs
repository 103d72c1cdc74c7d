//! Tests of the systemd unit, the Debian package and the tarball.

pub mod debian;
mod install;
mod unit;
