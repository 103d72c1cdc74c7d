//! TLS certificates, keys, tokens and passwords for health checks and for the web server.
//!
//! While checks run, a separate thread looks for changed files at most once per second and reads
//! them again. If a file cannot be read, the old contents stay in use. So certificates can be
//! renewed while the agent runs, even if certificate and key are not written at the same time.

mod files;
mod login;
mod pem;
mod text_file;
mod tls_error;
mod verify;

use std::sync::Arc;

pub use files::{CredentialFiles, is_due_daily};
use hyper::header::{AUTHORIZATION, HOST, HeaderName, HeaderValue};
use lb_config::{
    Check, Config, FileReference, Header, HeaderSource, Login, Password, Protocol, Secrets, Tls,
    parse_header_value,
};
pub use text_file::{FileError, read_file};
pub use tls_error::explain_tls_error;
pub(crate) use tls_error::is_about_client_certificate;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{self, ClientConfig, ServerConfig};
use verify::Verifier;
pub use verify::{Validity, format_date};

/// The settings from which [`Credentials`] are read.
#[derive(Clone, Debug, Default)]
pub struct CredentialSettings {
    /// `None` for plain connections.
    pub tls: Option<Tls>,
    /// Additional headers of each request.
    pub headers: Vec<Header>,
    /// The account of the checks.
    pub login: Option<Login>,
    /// The protocol of a database. `None` for HTTP and plain TCP.
    pub protocol: Option<Protocol>,
}

impl CredentialSettings {
    /// Returns the settings of a health check.
    pub fn of(check: &Check) -> Self {
        Self {
            tls: check.tls.clone(),
            headers: check.headers.clone(),
            login: check.login.clone(),
            protocol: check.kind.protocol(),
        }
    }
}

/// Credentials for the checks of a pool.
#[derive(Debug)]
pub struct Credentials {
    /// TLS settings. `None` for plain connections.
    pub tls: Option<Arc<ClientConfig>>,
    /// If this is set, `tls` accepts any certificate, and the caller must verify it after the
    /// handshake. MySQL blocks an address after too many aborted handshakes.
    pub late_verifier: Option<Verifier>,
    /// Additional headers of each request.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// The password of the login.
    pub password: Option<Password>,
    /// The password and the values of the headers, because some servers repeat the request in their
    /// answer.
    pub secrets: Secrets,
    /// Warning if the client certificate expires soon.
    pub expiry_warning: Option<String>,
}

impl Credentials {
    /// Reads the files that `settings` names.
    ///
    /// # Errors
    /// A file cannot be used.
    pub fn read(settings: &CredentialSettings) -> Result<Self, FileError> {
        let headers = settings.headers.iter().map(|header| {
            let value = read_header(header)?;
            Ok((header.name.clone(), value))
        });
        let mut headers = headers.collect::<Result<Vec<_>, FileError>>()?;
        let mut password = None;
        if let Some(login) = &settings.login {
            password = login::read_password(login)?;
            if settings.protocol.is_none() {
                headers.push((
                    AUTHORIZATION,
                    login::authorization(login, password.as_ref())?,
                ));
            }
        }
        let mut secrets = Secrets::default();
        for (_, value) in headers.iter().filter(|(name, _)| *name != HOST) {
            secrets.add_words(value.as_bytes());
        }
        if let Some(Password(password)) = &password {
            secrets.add(password.as_bytes());
        }
        let mut credentials = Self {
            tls: None,
            late_verifier: None,
            headers,
            password,
            secrets,
            expiry_warning: None,
        };
        if let Some(tls) = &settings.tls {
            let client_certificate = pem::client_certificate(tls, &crypto_provider())?;
            credentials.expiry_warning = pem::expiry_warning(tls, client_certificate.as_ref());
            let mut during_handshake = tls.clone();
            if settings.protocol == Some(Protocol::Mysql) {
                credentials.late_verifier = Some(Verifier::new(tls, &crypto_provider())?);
                during_handshake.verify = false;
            }
            credentials.tls = Some(Arc::new(client_config(
                &during_handshake,
                client_certificate,
            )?));
        }
        Ok(credentials)
    }
}

/// Validates the certificate, key, password and header files that the health checks in `config` use. Returns
/// the position in the configuration and the text of each error.
pub fn check_files(config: &Config) -> Vec<(usize, String)> {
    let mut errors: Vec<FileError> = Vec::new();
    for pool in config.pools.values() {
        let check = &pool.check;
        let sessions = pool.sessions.iter();
        let all_tls = sessions.clone().map(|sessions| &sessions.tls);
        for tls in all_tls.chain([&check.tls, &check.agent.tls]).flatten() {
            let ca_file = tls.ca_file.as_ref();
            errors.extend(ca_file.and_then(|file| pem::read_certificates(file).err()));
            let client_certificate = pem::client_certificate(tls, &crypto_provider());
            errors.extend(
                client_certificate
                    .and_then(|client_certificate| pem::check_expired(tls, client_certificate))
                    .err(),
            );
        }
        let headers = check.headers.iter();
        errors.extend(headers.filter_map(|header| read_header(header).err()));
        let logins = sessions.map(|sessions| &sessions.login);
        for login in logins.chain([&check.login]).flatten() {
            errors.extend(login::read_password(login).err());
            errors.extend(login::authorization(login, None).err());
        }
    }
    let errors = errors.iter();
    let mut errors: Vec<(usize, String)> = errors
        .map(|error| (error.position, error.to_string()))
        .collect();
    // Checks and agent checks may use the same file.
    errors.sort_unstable();
    errors.dedup();
    errors
}

/// Returns the cryptographic algorithms for all TLS connections.
pub fn crypto_provider() -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "it has no post-quantum algorithms, which are not needed here"
    )]
    let provider = ring::default_provider();
    Arc::new(provider)
}

/// Returns the TLS settings of a server with this certificate. `key` is the file of the private
/// key, if the key is not in the certificate's file.
///
/// # Errors
/// A file cannot be used.
pub fn server_config(
    certificate: &FileReference,
    key: Option<&FileReference>,
) -> Result<ServerConfig, FileError> {
    let provider = crypto_provider();
    let pair = pem::read_key_pair(certificate, key, &provider)?;
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| FileError::new(certificate.offset, error.to_string()))?;
    let pair = Arc::new(SingleCertAndKey::from(pair));
    Ok(config.with_no_client_auth().with_cert_resolver(pair))
}

/// Returns the TLS settings of a client with its own certificate, if it has one.
fn client_config(
    tls: &Tls,
    client_certificate: Option<CertifiedKey>,
) -> Result<ClientConfig, FileError> {
    let provider = crypto_provider();
    let offset = tls.ca_file.as_ref().map_or(0, |file| file.offset);
    let to_file_error = |error: rustls::Error| FileError::new(offset, error.to_string());
    let verifier = Verifier::new(tls, &provider)?;
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(to_file_error)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    Ok(match client_certificate {
        Some(client_certificate) => {
            config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(client_certificate)))
        }
        None => config.with_no_client_auth(),
    })
}

fn read_header(header: &Header) -> Result<HeaderValue, FileError> {
    let (prefix, file) = match &header.value {
        HeaderSource::Literal(value) => return Ok(value.clone()),
        HeaderSource::File { prefix, file } => (prefix, file),
    };
    let file_error = |why: String| FileError::in_file(file, &why);
    let bytes = read_file(file)?;
    let text = str::from_utf8(&bytes).map_err(|_| file_error("is not a text file".to_owned()))?;
    let text = text.trim_ascii_end();
    if text.is_empty() {
        return Err(file_error(
            "is empty; write the header's value into it".to_owned(),
        ));
    }
    parse_header_value(&format!("{prefix}{text}"))
        .map_err(|why| file_error(format!("is not a valid header: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_is_no_part_of_a_header() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let header = Header {
            name: AUTHORIZATION,
            value: HeaderSource::File {
                prefix: "Bearer ".to_owned(),
                file: file.path().into(),
            },
        };
        std::fs::write(&file, "\u{feff}secret\r\n").unwrap();
        assert_eq!(read_header(&header).unwrap(), "Bearer secret");
        std::fs::write(&file, b"\xff\xfes\0").unwrap();
        let error = read_header(&header).unwrap_err().to_string();
        assert!(error.contains("byte order mark of UTF-16"), "{error}");
    }

    #[test]
    fn a_secret_in_an_answer_is_redacted() {
        let secret = "hvs.CAESIJ1";
        let value = parse_header_value(&format!("Bearer {secret}")).unwrap();
        let host = parse_header_value("kv.example.com").unwrap();
        let headers = [
            (HeaderName::from_static("authorization"), value),
            (HOST, host),
        ];
        let headers = headers.map(|(name, value)| Header {
            name,
            value: HeaderSource::Literal(value),
        });
        let credentials = Credentials::read(&CredentialSettings {
            headers: headers.into(),
            ..CredentialSettings::default()
        })
        .unwrap();
        let table = [
            (
                "403: no policy for hvs.CAESIJ1, sorry",
                "403: no policy for …, sorry",
            ),
            ("403: \"hvs.CAES…\"", "403: \"……\""),
            ("hvs.CAESIJ1 hvs.CAESIJ1", "… …"),
            ("200 OK at /hvs", "200 OK at /hvs"),
            (
                "401: no Bearer for kv.example.com",
                "401: no Bearer for kv.example.com",
            ),
        ];
        for (answer, shown) in table {
            assert_eq!(credentials.secrets.hide(answer), shown);
        }
        let debug = format!("{credentials:?}");
        assert!(!debug.contains("hvs"), "{debug}");
    }
}
