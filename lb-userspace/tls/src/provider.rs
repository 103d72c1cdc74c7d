//! The cryptographic algorithms, and the settings that all connections have in common.

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
use rustls::sign::SingleCertAndKey;
use rustls::{CipherSuite, ClientConfig, Error, NamedGroup};

use crate::p521::P521;
use crate::{KeyPair, Verifier};

/// Returns the cryptographic algorithms, in the order of preference.
pub fn crypto_provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        let mut provider = default_provider();
        provider.kx_groups = vec![
            kx_group::X25519MLKEM768,
            kx_group::X25519,
            kx_group::SECP256R1,
            kx_group::SECP384R1,
            &P521,
        ];
        // AES-128 needs fewer rounds, and CPUs have instructions for its SHA-256, but not for SHA-384.
        provider.cipher_suites.sort_by_key(|suite| {
            let is_aes_128 = matches!(
                suite.suite(),
                CipherSuite::TLS13_AES_128_GCM_SHA256
                    | CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256
                    | CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
            );
            (suite.tls13().is_none(), !is_aes_128)
        });
        Arc::new(provider)
    });
    Arc::clone(&PROVIDER)
}

/// Returns the algorithms for the port of a service, and for the web port.
///
/// They lack the key exchanges on P-384 and P-521. A server of rustls prefers these to X25519 whatever
/// the order, so each client without ML-KEM would take several times the CPU time. Certificates can
/// still use these curves.
pub(crate) fn port_provider() -> Arc<CryptoProvider> {
    let mut provider = CryptoProvider::clone(&crypto_provider());
    provider
        .kx_groups
        .retain(|group| !matches!(group.name(), NamedGroup::secp384r1 | NamedGroup::secp521r1));
    Arc::new(provider)
}

/// Returns the settings of a client, with its own certificate if it has one.
///
/// # Errors
/// Those of rustls.
pub fn client_config(
    verifier: Arc<Verifier>,
    own: Option<&KeyPair>,
) -> Result<ClientConfig, Error> {
    let config = ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    Ok(match own {
        Some(own) => {
            config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.certified())))
        }
        None => config.with_no_client_auth(),
    })
}
