//! Tests that run on other kernels, in a virtual machine.

mod capture;
pub mod life_cycle;
mod neighbours;
mod oldest;
