//! Lists of revoked certificates.
//!
//! rustls can apply such lists, but not those of version 1, which `openssl ca` writes by default. It
//! also only applies one list for each issuer, and none to the CAs that are trusted.

use std::collections::BTreeSet;
use std::time::SystemTime;

use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _};

use crate::certificate::{Summary, to_system_time};
use crate::signature::Signed;

/// The certificates that one CA has revoked.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RevocationList {
    pub(crate) signed: Signed,
    /// When the CA has promised a newer list.
    pub(crate) next_update: Option<SystemTime>,
    /// The key of the CA, if a known certificate has it.
    pub(crate) signer: Option<Vec<u8>>,
    serials: BTreeSet<BigUint>,
}

impl RevocationList {
    /// Returns `None` if `der` is not exactly one list.
    pub(crate) fn parse(der: &[u8]) -> Option<Self> {
        let ([], list) = CertificateRevocationList::from_der(der).ok()? else {
            return None;
        };
        let (message, signature) = (list.tbs_cert_list.as_ref(), &list.signature_value.data);
        let revoked = list.iter_revoked_certificates();
        Some(Self {
            signed: Signed::new(list.issuer(), message, signature),
            next_update: list.next_update().and_then(to_system_time),
            signer: None,
            serials: revoked.map(|it| it.serial().clone()).collect(),
        })
    }

    /// Returns true if this list revokes `certificate`, which `issuer_key` has signed.
    pub(crate) fn revokes(&self, certificate: &Summary, issuer_key: Option<&[u8]>) -> bool {
        // Two CAs can have the same name, and count their certificates from 1.
        self.serials.contains(&certificate.serial)
            && match &self.signer {
                Some(signer) => Some(&signer[..]) == issuer_key,
                None => self.signed.issuer_text == certificate.signed.issuer_text,
            }
    }
}
