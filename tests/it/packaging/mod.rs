//! The systemd units, the packages, the manifests, the Ansible roles, the dependencies, the
//! workflows, and upgrades from released versions.

mod acceptance;
mod ansible;
mod debian;
mod helm;
mod install;
mod kubernetes;
pub mod released;
mod repository;
mod rpm;
mod schema;
mod unit;
