//! Certificates that issue others and revoke them.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, IsCa, Issuer, KeyIdMethod, KeyPair, RevokedCertParams,
};

pub const DAY: Duration = Duration::from_hours(24);

/// A certificate for `localhost`, with its key.
pub struct Identity {
    pub pem: String,
    parameters: CertificateParams,
    key: KeyPair,
}

pub fn as_ca(parameters: &mut CertificateParams) {
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
}

/// Returns an edit for a CA that began 300 days ago.
pub fn as_ca_until(end: SystemTime) -> impl Fn(&mut CertificateParams) {
    move |parameters| {
        as_ca(parameters);
        parameters.not_before = (SystemTime::now() - 300 * DAY).into();
        parameters.not_after = end.into();
    }
}

impl Identity {
    /// Creates a self-signed certificate if there is no `issuer`. The name decides the serial number.
    pub fn new(
        name: &str,
        issuer: Option<&Self>,
        edit: impl FnOnce(&mut CertificateParams),
    ) -> Self {
        let mut parameters = CertificateParams::new(["localhost".to_owned()]).unwrap();
        parameters.distinguished_name = DistinguishedName::new();
        parameters.distinguished_name.push(DnType::CommonName, name);
        parameters.serial_number = Some(name.as_bytes().to_vec().into());
        edit(&mut parameters);
        let mut identity = Self {
            pem: String::new(),
            parameters,
            key: KeyPair::generate().unwrap(),
        };
        identity.pem = identity.reissue(issuer, |_| {});
        identity
    }

    pub fn root(name: &str) -> Self {
        Self::new(name, None, as_ca)
    }

    pub fn issue(&self, name: &str) -> Self {
        Self::new(name, Some(self), |_| {})
    }

    /// Returns another certificate with the same name and key.
    pub fn reissue(
        &self,
        issuer: Option<&Self>,
        edit: impl FnOnce(&mut CertificateParams),
    ) -> String {
        let mut parameters = self.parameters.clone();
        edit(&mut parameters);
        let issuer = issuer.unwrap_or(self).as_issuer();
        parameters.signed_by(&self.key, &issuer).unwrap().pem()
    }

    fn as_issuer(&self) -> Issuer<'_, &KeyPair> {
        Issuer::from_params(&self.parameters, &self.key)
    }

    pub fn key(&self) -> String {
        self.key.serialize_pem()
    }

    /// Returns a file with the certificate, its `issuers` and its key.
    pub fn with(&self, issuers: &str) -> String {
        format!("{}{issuers}{}", self.pem, self.key())
    }

    pub fn revoke(&self, revoked: &[&Self]) -> String {
        self.revoke_until(revoked, SystemTime::now() + DAY)
    }

    pub fn revoke_until(&self, revoked: &[&Self], next_update: SystemTime) -> String {
        let this_update = (next_update - 2 * DAY).into();
        let entries = revoked.iter().map(|it| RevokedCertParams {
            serial_number: it.parameters.serial_number.clone().unwrap(),
            revocation_time: this_update,
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update,
            next_update: next_update.into(),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: entries.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.as_issuer()).unwrap().pem().unwrap()
    }
}
