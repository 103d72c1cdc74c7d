//! The files of the services and of the web port, and the rules for their contents. `lb check`, the
//! start, a reload and a renewal all read them here.

use std::collections::BTreeMap;
use std::sync::Arc;

use lb_config::{Config, FileReference, Service, ServiceName, Tls};
use rustls::SignatureScheme;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::certificate::Summary;
use crate::clients::ClientCaFile;
use crate::{FileError, KeyPair, Renewed, Source, Verifier, Warning, read_certificates};

const USE_LAYER_4: &str =
    "Users who log in with a certificate take the ports at layer 4, without mode = \"http\"";

/// The files of a certificate and its key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PairFiles {
    pub(crate) certificate: FileReference,
    pub(crate) key: Option<FileReference>,
    pub(crate) usage: Usage,
}

/// What `lb` uses a certificate for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    Web,
    Port(ServiceName),
    /// Servers see it for each client of this service.
    Requests {
        service: ServiceName,
        refuses_common_name: bool,
        /// The certificates of the checks.
        of_checks: Vec<FileReference>,
    },
}

impl PairFiles {
    pub(crate) fn of_port(service: &Service) -> Option<Self> {
        let tls = service.tls.as_ref()?;
        Some(Self {
            certificate: tls.certificate.clone(),
            key: tls.key.clone(),
            usage: Usage::Port(service.name.without_address()),
        })
    }

    pub(crate) fn of_requests(service: &Service, config: &Config) -> Option<Self> {
        let servers = service.server_tls.as_ref()?;
        Some(Self {
            certificate: servers.tls.certificate.clone()?,
            key: servers.tls.key.clone(),
            usage: Usage::Requests {
                service: service.name.without_address(),
                refuses_common_name: servers.refuses_common_name,
                of_checks: list_certificates_of_checks(config),
            },
        })
    }
}

fn list_tls_of_checks(config: &Config) -> impl Iterator<Item = &Tls> {
    let all = config.pools.values().flat_map(|pool| {
        let sessions = pool.sessions.iter().map(|sessions| &sessions.tls);
        sessions.chain([&pool.check.tls, &pool.check.agent.tls])
    });
    all.flatten()
}

/// Returns the certificates of all pools, because several pools can have the same servers.
fn list_certificates_of_checks(config: &Config) -> Vec<FileReference> {
    let files = list_tls_of_checks(config).filter_map(|tls| tls.certificate.as_ref());
    let files: BTreeMap<_, _> = files.map(|file| (&file.path, file)).collect();
    files.into_values().cloned().collect()
}

/// Returns why clients would reject a port with this certificate.
fn find_fault_for_port(own: &Summary) -> Option<String> {
    Some(if own.is_version_1 {
        "has a certificate in the obsolete format X.509 v1, without a subjectAltName; issue it again \
         with the names of this port in subjectAltName, which makes it v3"
            .to_owned()
    } else if own.is_ca && !own.is_self_signed {
        "has the certificate of a CA (CA:TRUE), which some clients reject for a server; issue one \
         with basicConstraints=CA:FALSE"
            .to_owned()
    } else if !own.has_alternative_name {
        let name = own.common_name.as_deref().unwrap_or("NAME");
        format!(
            "has a certificate without a subjectAltName, and Go and browsers ignore a name in the CN; \
             issue it again, for example with `-addext subjectAltName=DNS:{name}` for openssl req"
        )
    } else if !own.is_for_servers {
        "has a certificate that is not for servers; issue one with serverAuth in extendedKeyUsage"
            .to_owned()
    } else {
        return None;
    })
}

/// Returns why servers must not see this certificate for each client.
fn find_fault_for_requests(
    own: &Summary,
    refuses_common_name: bool,
    of_checks: &[FileReference],
) -> Option<String> {
    let has_same_key = |file: &&FileReference| {
        let chain = read_certificates(file).unwrap_or_default();
        let other = chain.first().and_then(Summary::of);
        other.is_some_and(|other| other.public_key == own.public_key)
    };
    if let (true, Some(name)) = (refuses_common_name, &own.common_name) {
        return Some(format!(
            "has a certificate with CN={name}, so the servers would log each client in as that user; \
             issue one without a CN. {USE_LAYER_4}"
        ));
    }
    // Such servers only take rights from the CN, so the certificate has none for the checks either.
    if !refuses_common_name && let Some(file) = of_checks.iter().find(has_same_key) {
        return Some(format!(
            "has the same key as the certificate of the checks in {}, so each client would get their \
             rights; issue another one for requests, with a new key and without rights. {USE_LAYER_4}",
            file.path.display()
        ));
    }
    (!own.is_for_clients).then(|| {
        "has a certificate that is not for clients; issue one with clientAuth in extendedKeyUsage"
            .to_owned()
    })
}

impl Source for PairFiles {
    type Value = KeyPair;

    fn describe(&self) -> String {
        match &self.usage {
            Usage::Web => "certificate of the web port".to_owned(),
            Usage::Port(service) => format!("tls.certificate of {service}"),
            Usage::Requests { service, .. } => format!("server_tls.certificate of {service}"),
        }
    }

    fn files(&self) -> Vec<&FileReference> {
        let mut files = Vec::from_iter(self.key.iter().chain([&self.certificate]));
        if let Usage::Requests { of_checks, .. } = &self.usage {
            files.extend(of_checks);
        }
        files
    }

    fn read(&self) -> Result<KeyPair, FileError> {
        let pair = KeyPair::read(&self.certificate, self.key.as_ref())?;
        let fault = match &self.usage {
            Usage::Web => None,
            Usage::Port(_) => find_fault_for_port(&pair.summary),
            Usage::Requests {
                refuses_common_name,
                of_checks,
                ..
            } => find_fault_for_requests(&pair.summary, *refuses_common_name, of_checks),
        };
        fault.map_or(Ok(pair), |why| {
            Err(FileError::in_file(&self.certificate, &why))
        })
    }

    fn replaces(new: &KeyPair, old: &KeyPair) -> Result<bool, FileError> {
        match new.is_same(old) {
            true => Ok(new.warnings != old.warnings),
            false => new.check_renewal(old).map(|()| true),
        }
    }
}

impl ResolvesServerCert for Renewed<PairFiles> {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.get().certified())
    }
}

/// The settings with which a service verifies its servers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ServerCaFile {
    pub(crate) service: ServiceName,
    pub(crate) tls: Tls,
}

impl ServerCaFile {
    pub(crate) fn of(service: &Service) -> Option<Self> {
        Some(Self {
            tls: service.server_tls.as_ref()?.tls.clone(),
            service: service.name.without_address(),
        })
    }
}

impl Source for ServerCaFile {
    type Value = Verifier;

    fn describe(&self) -> String {
        format!("server_tls.ca_file of {}", self.service)
    }

    fn files(&self) -> Vec<&FileReference> {
        Vec::from_iter(&self.tls.ca_file)
    }

    fn read(&self) -> Result<Verifier, FileError> {
        Verifier::new(&self.tls)
    }

    fn replaces(new: &Verifier, old: &Verifier) -> Result<bool, FileError> {
        Ok(new.fingerprint != old.fingerprint || new.warnings() != old.warnings())
    }
}

/// Returns the errors of the files in `tls` and `server_tls` of all services, each of them once.
pub fn check_services(config: &Config) -> Vec<FileError> {
    let mut errors = Vec::new();
    for service in config.configured_services() {
        let pairs = [
            PairFiles::of_port(service),
            PairFiles::of_requests(service, config),
        ];
        let pairs = pairs
            .iter()
            .flatten()
            .map(|files| files.read()?.check_dates());
        errors.extend(pairs.filter_map(Result::err));
        errors.extend(ClientCaFile::of(service).and_then(|it| it.read().err()));
        errors.extend(ServerCaFile::of(service).and_then(|it| it.read().err()));
    }
    errors.sort_by_key(|error| error.position);
    errors.dedup_by_key(|error| (error.position, error.to_string()));
    errors
}

/// Returns the warnings about the dates and the unused parts of all files that can be read.
fn list_file_warnings(config: &Config) -> Vec<Warning> {
    let services = || config.configured_services();
    let ports = services().filter_map(|it| it.tls.as_deref());
    let web = config.web.certificate.iter();
    let servers = services().filter_map(|it| Some(&it.server_tls.as_ref()?.tls));
    let clients = Vec::from_iter(list_tls_of_checks(config).chain(servers));
    let pairs = (ports.map(|it| (&it.certificate, it.key.as_ref())))
        .chain(web.map(|it| (&it.chain, Some(&it.key))))
        .chain(
            clients
                .iter()
                .filter_map(|it| Some((it.certificate.as_ref()?, it.key.as_ref()))),
        );
    let pairs = pairs.filter_map(|(file, key)| KeyPair::read(file, key).ok());
    let with_ca_file = clients.iter().filter(|it| it.ca_file.is_some());
    let verifiers = with_ca_file.filter_map(|tls| Verifier::new(tls).ok());
    let client_cas = services().filter_map(|it| ClientCaFile::of(it)?.read().ok());
    (pairs.flat_map(|it| it.warnings))
        .chain(verifiers.flat_map(|it| it.warnings()))
        .chain(client_cas.flat_map(|it| it.warnings()))
        .collect()
}

/// Returns a warning for each file that works, but not completely, or not with all usual clients.
pub fn find_warnings(config: &Config) -> Vec<String> {
    let ports = config.configured_services().filter_map(PairFiles::of_port);
    let mut warnings = Vec::from_iter(list_file_warnings(config).iter().map(Warning::to_string));
    for pair in ports.filter_map(|files| files.read().ok()) {
        let file = pair.file.path.display();
        if pair.summary.is_ca {
            warnings.push(format!(
                "{file} has a certificate with CA:TRUE, which Firefox and programs with rustls reject; \
                 for them, create it with `-addext basicConstraints=CA:FALSE`"
            ));
        }
        let p521 = [SignatureScheme::ECDSA_NISTP521_SHA512];
        if pair.certified().key.choose_scheme(&p521).is_some() {
            warnings.push(format!(
                "{file} has a certificate on the curve P-521, which Chrome and other programs with \
                 BoringSSL reject; for them, use P-256"
            ));
        }
    }
    warnings.sort();
    warnings.dedup();
    warnings
}
