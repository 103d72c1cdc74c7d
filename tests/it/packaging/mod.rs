//! The systemd units, the packages, the manifests, the Ansible roles, the dependencies, the
//! workflows, and upgrades from released versions.

mod acceptance;
mod ansible;
mod debian;
mod kubernetes;
mod newcomer;
mod package;
pub mod released;
mod tools;
mod unit;
