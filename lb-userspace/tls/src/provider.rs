//! The cryptographic algorithms, and the settings that all connections have in common.

use std::sync::{Arc, LazyLock};

use lb_config::Alpn;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
use rustls::server::Acceptor;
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

/// Returns the algorithms without the key exchanges on P-384 and P-521. A server of rustls prefers these to
/// X25519 whatever the order, so most clients without ML-KEM would need a second round trip.
pub(crate) fn provider_without_large_curves() -> Arc<CryptoProvider> {
    let mut provider = CryptoProvider::clone(&crypto_provider());
    provider
        .kx_groups
        .retain(|group| !is_large_curve(group.name()));
    Arc::new(provider)
}

/// Returns true if these first bytes of a client are a whole hello, whose first known group is such a curve.
pub(crate) fn prefers_large_curve(mut hello: &[u8]) -> bool {
    let mut acceptor = Acceptor::default();
    let Ok(Ok(Some(accepted))) = acceptor.read_tls(&mut hello).map(|_| acceptor.accept()) else {
        return false;
    };
    let (hello, provider) = (accepted.client_hello(), crypto_provider());
    let is_known = |group: &&NamedGroup| provider.kx_groups.iter().any(|it| it.name() == **group);
    let first = hello
        .named_groups()
        .and_then(|groups| groups.iter().find(is_known));
    first.is_some_and(|&group| is_large_curve(group))
}

const fn is_large_curve(group: NamedGroup) -> bool {
    matches!(group, NamedGroup::secp384r1 | NamedGroup::secp521r1)
}

/// Returns the names for ALPN of a port with these `versions`, in the order of preference.
pub(crate) fn offered_protocols(versions: &[Alpn]) -> Vec<Vec<u8>> {
    let names = versions.iter().map(|version| version.word());
    // `curl --http1.0` offers no other name, and rustls rejects a client without a common one.
    let older = versions.contains(&Alpn::Http1).then_some("http/1.0");
    names.chain(older).map(Vec::from).collect()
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
