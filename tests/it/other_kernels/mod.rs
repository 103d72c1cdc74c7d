//! Tests that run on other kernels, in a virtual machine. `life_cycle` also runs on this kernel.

mod capture;
mod cards;
mod drivers;
pub mod life_cycle;
mod neighbours;
mod oldest_kernel;
