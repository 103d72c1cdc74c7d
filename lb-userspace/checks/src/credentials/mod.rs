//! TLS certificates, keys, tokens and passwords for health checks. `lb_tls` reads and renews the files.

mod files;
mod login;

use std::sync::Arc;

pub use files::{CredentialFiles, is_due_daily};
use hyper::header::{AUTHORIZATION, HOST, HeaderName, HeaderValue};
use lb_config::{
    Check, Config, Header, HeaderSource, Login, Password, Protocol, Secrets, Tls,
    parse_header_value,
};
use lb_tls::rustls::ClientConfig;
use lb_tls::{FileError, KeyPair, Verifier, client_config, read_file};
pub(crate) use lb_tls::{Validity, format_time};
pub use lb_tls::{crypto_provider, explain_tls_error, is_about_client_certificate};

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
    /// Verifies the servers. `None` for plain connections.
    pub verifier: Option<Verifier>,
    /// If true, `tls` accepts any certificate, and the caller must verify it after the
    /// handshake. MySQL blocks an address after too many aborted handshakes.
    pub verifies_late: bool,
    /// Additional headers of each request.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// The password of the login.
    pub password: Option<Password>,
    /// The password and the values of the headers, because some servers repeat the request in their
    /// answer.
    pub secrets: Secrets,
    /// The client certificate in `tls`.
    certificate: Option<KeyPair>,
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
            verifier: None,
            verifies_late: settings.protocol == Some(Protocol::Mysql),
            headers,
            password,
            secrets,
            certificate: None,
        };
        if let Some(tls) = &settings.tls {
            credentials.certificate = KeyPair::of_client(tls)?;
            let verifier = credentials.verifier.insert(Verifier::new(tls)?);
            let during_handshake = match credentials.verifies_late {
                true => Verifier::new(&Tls {
                    verify: false,
                    ..tls.clone()
                })?,
                false => verifier.clone(),
            };
            let config =
                client_config(Arc::new(during_handshake), credentials.certificate.as_ref());
            credentials.tls = Some(Arc::new(
                config.map_err(|error| FileError::new(0, error.to_string()))?,
            ));
        }
        Ok(credentials)
    }

    /// Returns a warning if the client certificate expires soon.
    pub fn expiry_warning(&self) -> Option<String> {
        self.certificate.as_ref()?.expiry_warning()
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
            errors.extend(ca_file.and_then(|_| Verifier::new(tls).err()));
            let pair = KeyPair::of_client(tls).transpose();
            errors.extend(pair.and_then(|pair| pair.and_then(|pair| pair.check_dates()).err()));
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
