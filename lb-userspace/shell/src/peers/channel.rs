//! The encrypted channel between two balancers: TLS 1.3 with raw public keys (RFC 7250). Both ends
//! have the same key pair, which is derived from the secret in `key_file`. So there are no
//! certificates that expire.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use lb_tls::crypto_provider;
use tokio_rustls::rustls::client::AlwaysResolvesClientRawPublicKeys;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer,
    UnixTime,
};
use tokio_rustls::rustls::server::AlwaysResolvesServerRawPublicKeys;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
};

/// Minimum length of the secret, in bytes.
const SECRET_MIN: usize = 32;

/// The PKCS #8 header of an Ed25519 private key (RFC 8410). The 32-byte seed follows it.
const ED25519_PKCS8: [u8; 16] = [
    0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20,
];

/// TLS settings for both ends of a connection.
#[derive(Clone, Debug)]
pub struct ChannelKeys {
    pub(super) server: Arc<ServerConfig>,
    pub(super) client: Arc<ClientConfig>,
    pub(super) public_key: Vec<u8>,
}

impl ChannelKeys {
    /// Reads the secret from a file, and derives the keys from it.
    ///
    /// # Errors
    /// Why the file cannot be used, and how to fix it.
    pub fn read(path: &Path) -> Result<Self, String> {
        let explain = |error: io::Error| format!("{}: {error}", path.display());
        let mode = fs::metadata(path).map_err(explain)?.permissions().mode();
        if mode & 0o007 != 0 {
            return Err(format!(
                "{}: other users can access the key; run `chmod o= {0}`",
                path.display()
            ));
        }
        // The secret can be any bytes. A byte order mark is a part of it, because the other balancer
        // may run a release that derives its key from the same file with the mark.
        let secret = fs::read(path).map_err(explain)?;
        let secret = secret.trim_ascii();
        if secret.len() < SECRET_MIN {
            return Err(format!(
                "{}: the key is shorter than {SECRET_MIN} characters; create it with `openssl \
                 rand -hex 32`, and copy it to the other balancer",
                path.display()
            ));
        }
        Self::from_secret(secret).map_err(|error| format!("{}: {error}", path.display()))
    }

    pub(super) fn from_secret(secret: &[u8]) -> Result<Self, Error> {
        let provider = crypto_provider();
        let key = Arc::new(derive_key(secret, &provider)?);
        let public_key = key.cert.first().map(|key| key.to_vec()).unwrap_or_default();
        let verifier = Arc::new(SameKey {
            public_key: public_key.clone(),
            algorithms: provider.signature_verification_algorithms,
        });
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::clone(&verifier) as _)
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(
                Arc::clone(&key),
            )));
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(key)));
        Ok(Self {
            server: Arc::new(server),
            client: Arc::new(client),
            public_key,
        })
    }
}

/// Derives the key pair from the secret.
fn derive_key(secret: &[u8], provider: &CryptoProvider) -> Result<CertifiedKey, Error> {
    let failed = |_| Error::General("the key cannot be derived".to_owned());
    let mut seed = [0; 32];
    let key = Salt::new(HKDF_SHA256, b"lb peers, version 1").extract(secret);
    let output = key.expand(&[b"Ed25519"], HKDF_SHA256).map_err(failed)?;
    output.fill(&mut seed).map_err(failed)?;
    let private_key = [&ED25519_PKCS8[..], &seed].concat();
    let private_key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(private_key));
    let private_key = provider.key_provider.load_private_key(private_key)?;
    let public_key = private_key
        .public_key()
        .ok_or(Error::NoCertificatesPresented)?;
    let public_key = CertificateDer::from(public_key.to_vec());
    Ok(CertifiedKey::new(vec![public_key], private_key))
}

/// Accepts only the public key of this balancer.
#[derive(Debug)]
struct SameKey {
    public_key: Vec<u8>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl SameKey {
    fn check(&self, presented: &CertificateDer<'_>) -> Result<(), Error> {
        match presented.as_ref() == self.public_key {
            true => Ok(()),
            false => Err(Error::General(
                "the balancers have different keys".to_owned(),
            )),
        }
    }

    fn check_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(presented.as_ref());
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }
}

fn no_tls12() -> Result<HandshakeSignatureValid, Error> {
    Err(Error::General("TLS 1.2 is not supported".to_owned()))
}

impl ServerCertVerifier for SameKey {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(presented)
            .map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        no_tls12()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_signature(message, presented, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for SameKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        presented: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(presented)
            .map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        no_tls12()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_signature(message, presented, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use tokio_rustls::rustls::{ClientConnection, ServerConnection};

    use super::*;

    /// Runs a handshake in memory. Returns true if both ends have accepted it.
    fn connects(server: &ChannelKeys, client: &ChannelKeys) -> bool {
        let name = ServerName::try_from("peer").unwrap();
        let mut client = ClientConnection::new(Arc::clone(&client.client), name).unwrap();
        let mut server = ServerConnection::new(Arc::clone(&server.server)).unwrap();
        for _ in 0..4 {
            let mut bytes = Vec::new();
            while client.wants_write() {
                client.write_tls(&mut bytes).unwrap();
            }
            server.read_tls(&mut &bytes[..]).unwrap();
            if server.process_new_packets().is_err() {
                return false;
            }
            let mut bytes = Vec::new();
            while server.wants_write() {
                server.write_tls(&mut bytes).unwrap();
            }
            client.read_tls(&mut &bytes[..]).unwrap();
            if client.process_new_packets().is_err() {
                return false;
            }
        }
        !client.is_handshaking() && !server.is_handshaking()
    }

    #[test]
    fn only_balancers_with_the_same_secret_connect() {
        let keys = |secret: &[u8]| ChannelKeys::from_secret(secret).unwrap();
        let (ours, theirs) = (keys(&[b'a'; 64]), keys(&[b'b'; 64]));
        assert!(connects(&ours, &keys(&[b'a'; 64])));
        assert!(!connects(&ours, &theirs));
        assert!(!connects(&theirs, &ours));
    }

    #[test]
    fn a_byte_order_mark_is_a_part_of_the_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for mark in [&b"\xef\xbb\xbf"[..], b"\xff\xfe"] {
            let secret = [mark, &[b'a'; 64]].concat();
            fs::write(&file, [&secret[..], b"\r\n"].concat()).unwrap();
            let expected = ChannelKeys::from_secret(&secret).unwrap();
            assert!(connects(
                &ChannelKeys::read(file.path()).unwrap(),
                &expected
            ));
        }
    }

    #[test]
    fn a_world_readable_or_short_key_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("peers.key");
        let read = |secret: &str, mode| {
            fs::write(&path, secret).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            ChannelKeys::read(&path).map(|_| ())
        };
        let secret = "0123456789abcdef0123456789abcdef\n";
        assert_eq!(read(secret, 0o600), Ok(()));
        assert!(read(secret, 0o644).unwrap_err().contains("chmod o="));
        assert!(read("secret", 0o600).unwrap_err().contains("openssl rand"));
        fs::remove_file(&path).unwrap();
        assert!(ChannelKeys::read(&path).is_err());
    }
}
