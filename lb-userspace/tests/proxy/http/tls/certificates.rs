//! A CA, and both ends of a connection with its certificates.

use std::net::TcpStream;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair,
};
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, StreamOwned,
};

const ADDRESS: &str = "127.0.0.1";

pub type ClientStream = StreamOwned<ClientConnection, TcpStream>;
pub type ServerStream = StreamOwned<ServerConnection, TcpStream>;

pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// A certificate for [`ADDRESS`] with its key.
pub struct Leaf {
    pub der: CertificateDer<'static>,
    pem: String,
    key: KeyPair,
}

impl Leaf {
    pub fn to_pem(&self) -> String {
        format!("{}{}", self.pem, self.key.serialize_pem())
    }

    fn key(&self) -> PrivateKeyDer<'static> {
        self.key.serialize_der().try_into().unwrap()
    }
}

impl Authority {
    pub fn new() -> Self {
        let mut settings = CertificateParams::default();
        settings.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(settings, KeyPair::generate().unwrap()).unwrap())
    }

    pub fn to_pem(&self) -> String {
        self.0.pem()
    }

    pub fn issue(&self) -> Leaf {
        let (mut settings, key) = (
            CertificateParams::new([ADDRESS.to_owned()]).unwrap(),
            KeyPair::generate().unwrap(),
        );
        settings.distinguished_name = DistinguishedName::new();
        settings
            .distinguished_name
            .push(DnType::OrganizationName, "lb");
        let certificate = settings.signed_by(&key, &self.0).unwrap();
        Leaf {
            der: certificate.der().clone(),
            pem: certificate.pem(),
            key,
        }
    }

    fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        roots
    }

    pub fn client_config(&self, own: Option<&Leaf>, offers: &[&str]) -> Arc<ClientConfig> {
        let builder = ClientConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(self.roots());
        let mut config = match own {
            Some(own) => builder
                .with_client_auth_cert(vec![own.der.clone()], own.key())
                .unwrap(),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = offers.iter().map(|it| it.as_bytes().to_vec()).collect();
        Arc::new(config)
    }

    /// The handshake follows with the first read or write.
    pub fn connect(&self, stream: TcpStream, own: Option<&Leaf>, offers: &[&str]) -> ClientStream {
        let connection =
            ClientConnection::new(self.client_config(own, offers), ADDRESS.try_into().unwrap());
        StreamOwned::new(connection.unwrap(), stream)
    }

    /// With `clients`, the server demands a certificate of that CA.
    pub fn server_config(&self, clients: Option<&Self>) -> Arc<ServerConfig> {
        let verifier = match clients {
            Some(clients) => WebPkiClientVerifier::builder_with_provider(
                clients.roots().into(),
                default_provider().into(),
            )
            .build()
            .unwrap(),
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let (builder, own) = (
            ServerConfig::builder_with_provider(default_provider().into())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_client_cert_verifier(verifier),
            self.issue(),
        );
        let mut config = builder
            .with_single_cert(vec![own.der.clone()], own.key())
            .unwrap();
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Arc::new(config)
    }

    pub fn accept(&self, stream: TcpStream, clients: Option<&Self>) -> ServerStream {
        StreamOwned::new(
            ServerConnection::new(self.server_config(clients)).unwrap(),
            stream,
        )
    }
}
