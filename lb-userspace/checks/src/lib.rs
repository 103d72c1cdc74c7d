//! Health checks, and the credentials that they use.

pub mod credentials;
pub mod probe;
