//! The decisions about a request, without IO.

mod classify;
pub(crate) mod fresh;
pub(crate) mod repeat;
mod reuse;
pub(crate) mod search;

pub(crate) use classify::{Kind, Paths, is_certificate_login};
pub(crate) use repeat::Failure;
pub(crate) use reuse::Reuse;
pub use search::NoServer;
