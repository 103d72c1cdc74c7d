//! The command line of `lb`. The agent is in [`lb_shell`].

pub mod cli;

/// What `main.rs` needs to embed the manual. The packages link that file with this crate only.
pub mod manual {
    pub use lb_manual::pages;
    pub use lb_shell::operator::web::manual::install;
}
