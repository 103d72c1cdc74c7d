//! The systemd units, the packages, the manifests, and upgrades from released versions.

mod acceptance;
mod debian;
mod install;
mod kubernetes;
mod released;
mod unit;
