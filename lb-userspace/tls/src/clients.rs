//! The CAs and revocation lists of a port, and the clients that they admit.

use std::cell::Cell;
use std::ptr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lb_api::HandshakeFailure;
use lb_config::{FileReference, Service, ServiceName};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error, RootCertStore};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};

use crate::certificate::Summary;
use crate::chain::{list_current, list_paths, warn_about_dates};
use crate::explain::{Refusal, convert_error};
use crate::revocation::RevocationList;
use crate::sections::Sections;
use crate::verify::create_roots;
use crate::{FileError, Source, Validity, Warning, crypto_provider, format_time};

/// `tls.client_ca_file` and `tls.client_crl_file` of a service.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClientCaFile {
    service: ServiceName,
    pub(crate) file: FileReference,
    list_file: Option<FileReference>,
}

impl ClientCaFile {
    pub(crate) fn of(service: &Service) -> Option<Self> {
        let tls = service.tls.as_ref()?;
        Some(Self {
            file: tls.client_ca_file.clone()?,
            list_file: tls.client_crl_file.clone(),
            service: service.name.without_address(),
        })
    }
}

impl Source for ClientCaFile {
    type Value = ClientCas;

    fn describe(&self) -> String {
        match self.list_file {
            None => format!("tls.client_ca_file of {}", self.service),
            Some(_) => format!(
                "tls.client_ca_file with client_crl_file of {}",
                self.service
            ),
        }
    }

    fn files(&self) -> Vec<&FileReference> {
        self.list_file.iter().chain([&self.file]).collect()
    }

    fn read(&self) -> Result<ClientCas, FileError> {
        let mut cas = Sections::read(&self.file)?;
        let mut separate = self.list_file.as_ref().map(read_lists).transpose()?;
        find_signers(&mut cas.lists, &self.file, &cas.summaries)?;
        if let Some(separate) = &mut separate {
            find_signers(&mut separate.lists, &separate.file, &cas.summaries)?;
        }
        let paths = (0..cas.summaries.len()).map(|index| list_paths(&cas.summaries, index));
        Ok(ClientCas {
            roots: create_roots(&cas)?,
            paths: paths.collect(),
            cas,
            separate,
        })
    }

    fn replaces(new: &ClientCas, old: &ClientCas) -> Result<bool, FileError> {
        Ok(new.cas.certificates != old.cas.certificates
            || !new.lists().eq(old.lists())
            || new.warnings() != old.warnings())
    }
}

fn read_lists(file: &FileReference) -> Result<Sections, FileError> {
    let (sections, _) = Sections::read_any(file, "`openssl crl -inform der -in FILE -out NEW`")?;
    if sections.lists.is_empty() {
        let why =
            "contains no revocation list; in PEM format, it starts with -----BEGIN X509 CRL-----";
        return Err(FileError::in_file(file, why));
    }
    Ok(sections)
}

/// Stores the key of its CA in each list, if that CA is one of `cas`.
fn find_signers(
    lists: &mut [RevocationList],
    file: &FileReference,
    cas: &[Summary],
) -> Result<(), FileError> {
    for list in lists {
        // The name does not select the CA, because cfssl reorders and omits parts of it.
        let signer = cas.iter().find(|ca| list.signed.is_by(ca));
        list.signer = signer.map(|ca| ca.public_key.clone());
        let name = &list.signed.issuer_text;
        if signer.is_none() && cas.iter().any(|ca| ca.subject_text == *name) {
            let why = format!(
                "has a revocation list of {name} without a valid signature of that CA; create the \
                 list again with the CA's key and SHA-256, or remove it"
            );
            return Err(FileError::in_file(file, &why));
        }
    }
    Ok(())
}

/// The certificates that admit clients, and the lists that exclude some of them.
#[derive(Debug)]
pub(crate) struct ClientCas {
    cas: Sections,
    /// The contents of `client_crl_file`.
    separate: Option<Sections>,
    /// In the order of `cas`.
    pub(crate) roots: RootCertStore,
    /// For each of the `cas`, its paths through the others.
    paths: Vec<Vec<Vec<usize>>>,
}

impl ClientCas {
    fn files(&self) -> impl Iterator<Item = &Sections> {
        self.separate.iter().chain([&self.cas])
    }

    fn lists(&self) -> impl Iterator<Item = &RevocationList> {
        self.files().flat_map(|it| &it.lists)
    }

    /// Returns the period of the CA that expires next, or of the last one if all have expired.
    pub(crate) fn next_expiry(&self) -> Option<Validity> {
        let periods = list_current(&self.cas.summaries).map(|it| it.validity);
        let now = SystemTime::now();
        let valid = periods.clone().filter(|it| it.not_after >= now);
        (valid.min_by_key(|it| it.not_after)).or_else(|| periods.max_by_key(|it| it.not_after))
    }

    pub(crate) fn warnings(&self) -> Vec<Warning> {
        let effect = "lb only admits its clients while it is valid";
        let mut warnings = warn_about_dates(&self.cas.file, &self.cas.summaries, effect);
        for sections in self.files() {
            warnings.extend(sections.warn_about_comments());
            warnings
                .extend(sections.warn_about_certificates(&self.cas.certificates, "client_ca_file"));
            for list in &sections.lists {
                warnings.extend(self.warn_about_list(&sections.file, list));
            }
        }
        warnings
    }

    fn warn_about_list(&self, file: &FileReference, list: &RevocationList) -> Option<Warning> {
        let name = &list.signed.issuer_text;
        let has_successor = self.lists().any(|other| {
            (&other.signer, &other.signed.issuer_text) == (&list.signer, name)
                && other.next_update > list.next_update
        });
        match list.next_update {
            Some(end) if end < SystemTime::now() && !has_successor => {
                let what = format!(
                    "has an outdated revocation list of {name}, which expired on {}",
                    format_time(end)
                );
                let fix = "replace it, because lb admits the clients that were revoked later";
                Some(Warning::soon(file, &what, fix))
            }
            _ => list.signer.is_none().then(|| {
                let what = format!("has a revocation list of {name}, which is no CA in client_ca_file");
                let fix = "lb cannot verify the list, and applies it to each issuer with that name, so \
                           add the certificate of that CA, or remove the list";
                Warning::note(file, &what, fix)
            }),
        }
    }

    /// Verifies the certificates of a client. Returns the time at which the first of them or of their
    /// issuers expires.
    pub(crate) fn verify(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<SystemTime, Error> {
        let time = UNIX_EPOCH + Duration::from_secs(now.as_secs());
        // webpki rejects X.509 v1 and CA:TRUE, which OpenSSL writes into self-signed certificates.
        if let Some(index) = self.cas.certificates.iter().position(|it| it == own) {
            let listed = &self.cas.summaries[index];
            listed.validity.check(now)?;
            return match listed.is_for_clients {
                true => self.check_paths(&[], index, time),
                false => Err(CertificateError::InvalidPurpose.into()),
            };
        }
        let own = EndEntityCert::try_from(own).map_err(convert_error)?;
        // webpki tries further paths after an error, and stops at the first success.
        let last_result = Cell::new(None);
        let check = |path: &VerifiedPath<'_>| {
            let result = self.check_verified(path, time);
            let is_valid = result.is_ok();
            last_result.set(Some(result));
            is_valid.then_some(()).ok_or(webpki::Error::UnknownIssuer)
        };
        let verified = own.verify_for_usage(
            crypto_provider().signature_verification_algorithms.all,
            &self.roots.roots,
            intermediates,
            now,
            KeyUsage::client_auth(),
            None,
            Some(&check),
        );
        match (verified, last_result.take()) {
            (Ok(_), Some(result)) | (Err(_), Some(result @ Err(_))) => result,
            // For a self-signed certificate, webpki complains about its type.
            (Err(error), _) if own.issuer() != own.subject() => Err(convert_error(error)),
            _ => Err(CertificateError::UnknownIssuer.into()),
        }
    }

    /// Applies the rules that webpki lacks to a path that it has verified.
    fn check_verified(
        &self,
        path: &VerifiedPath<'_>,
        now: SystemTime,
    ) -> Result<SystemTime, Error> {
        let mut roots = self.roots.roots.iter();
        let index = roots.position(|it| ptr::eq(it, path.anchor()));
        let index = index.ok_or(CertificateError::UnknownIssuer)?;
        let ca = &self.cas.summaries[index];
        // Otherwise, a client whose own certificate is in the file could issue one with any name.
        if !ca.can_issue {
            let why = format!(
                "the issuer {} of its certificate is no CA: issue that certificate again with \
                 basicConstraints=CA:TRUE, or put the client's own into `client_ca_file` in tls",
                ca.subject_text
            );
            return Err(Refusal::error(HandshakeFailure::Untrusted, why));
        }
        let intermediates = path.intermediate_certificates().map(|it| it.der());
        let sent = [path.end_entity().der()].into_iter().chain(intermediates);
        let sent: Option<Vec<_>> = sent.map(|it| Summary::of(&it)).collect();
        self.check_paths(&sent.ok_or(CertificateError::BadEncoding)?, index, now)
    }

    /// Returns the latest end of the valid paths from `sent` through the CA with this index.
    fn check_paths(
        &self,
        sent: &[Summary],
        ca: usize,
        now: SystemTime,
    ) -> Result<SystemTime, Error> {
        let results = self.paths[ca].iter().map(|path| {
            let trusted = path.iter().map(|&index| &self.cas.summaries[index]);
            self.check_path(&Vec::from_iter(sent.iter().chain(trusted)), now)
        });
        let best = results.max_by_key(|result| result.as_ref().ok().copied());
        best.unwrap_or(Err(CertificateError::UnknownIssuer.into()))
    }

    /// Returns the first end in `path`, which begins with the certificate of the client.
    fn check_path(&self, path: &[&Summary], now: SystemTime) -> Result<SystemTime, Error> {
        for (index, certificate) in path.iter().enumerate() {
            let refuse = |cause, state: &str, fix: &str| {
                let role = if index == 0 { "certificate" } else { "CA" };
                let why = format!("its {role} {} {state}: {fix}", certificate.subject_text);
                Err(Refusal::error(cause, why))
            };
            let issuer = path.get(index + 1);
            let issuer = issuer.or(certificate.is_self_signed.then_some(certificate));
            let issuer_key = issuer.map(|it| &it.public_key[..]);
            if self.lists().any(|it| it.revokes(certificate, issuer_key)) {
                let fix = "give the client a new certificate, if it should have access";
                return refuse(HandshakeFailure::InvalidCertificate, "is revoked", fix);
            }
            if let Some(state) = certificate.validity.describe_invalid(now) {
                let fix = "put a valid certificate of that CA into `client_ca_file` in tls";
                return refuse(HandshakeFailure::Expired, &state, fix);
            }
        }
        let ends = path.iter().map(|it| it.validity.not_after);
        Ok(ends.min().unwrap_or(now))
    }
}
