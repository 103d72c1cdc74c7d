//! The agent's TLS: for the checks, Kubernetes, the web port and the mode `http`.
//!
//! - `text_file`, `sections`, `pem`, `certificate`, `chain` and `revocation` read files
//! - `rules` rejects files that do not suit their use
//! - `renewal` reads them again after a change
//! - `provider`, `p521` and `signature` have the algorithms; `verify` verifies servers, and `clients` clients
//! - `port`, `servers` and `service` are the two ends of the services in the mode `http`
//! - `explain`, `warning` and `report` describe failures

mod certificate;
mod chain;
mod clients;
mod explain;
mod names;
mod p521;
mod pem;
mod port;
mod provider;
mod renewal;
mod report;
mod revocation;
mod rules;
mod sections;
mod servers;
mod service;
mod signature;
mod text_file;
mod verify;
mod warning;
mod web;

pub use certificate::{Validity, format_time};
pub use explain::{explain_tls_error, is_about_client_certificate};
pub use names::alternative_names;
pub use pem::{KeyPair, read_certificates};
pub use port::Port;
pub use provider::{client_config, crypto_provider};
pub use renewal::{Renewed, Source};
pub use report::{Failure, Report};
pub use rules::{check_services, find_warnings};
pub use rustls;
pub use servers::{Servers, expected_name};
pub use service::{ServiceTls, Services};
pub use text_file::{FileError, read_file};
pub use verify::Verifier;
use warning::Warning;
pub use web::WebCertificate;
