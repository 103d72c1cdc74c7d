//! Divides a PEM file into its sections.
//!
//! A reader of PEM skips all that it does not recognize, such as an indented certificate. So this
//! module finds the sections for rustls, and refuses a file with a part of one in the remaining text.

use std::sync::LazyLock;

use lb_config::FileReference;
use regex::Regex;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};

use crate::certificate::Summary;
use crate::revocation::RevocationList;
use crate::{FileError, Warning, read_file};

fn compile(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is valid")
}

/// A section need not begin a line: `cat` joins two of them if a file has no final newline.
static SECTION: LazyLock<Regex> = LazyLock::new(|| {
    compile(r"(?s)\x{feff}?(-----BEGIN ([^-\r\n]+)-----.*?-----END [^-\r\n]+-----)")
});
static MARKER: LazyLock<Regex> =
    LazyLock::new(|| compile(r"(?m)^-----BEGIN|(BEGIN|END) [A-Z0-9 ]*(CERTIFICATE|CRL)"));
/// DER, or DER in Base64 without markers. keytool, Vault and cfssl write lists in these formats.
static OTHER_FORMAT: LazyLock<Regex> =
    LazyLock::new(|| compile(r"(?m)[\x01-\x06]|^[ \t]*MI[A-Za-z0-9+/]{60}"));
static COMMENT: LazyLock<Regex> = LazyLock::new(|| compile(r"(?m)^[ \t]*#.*"));

/// The certificates, revocation lists and key in a PEM file.
#[derive(Debug)]
pub(crate) struct Sections {
    pub(crate) file: FileReference,
    pub(crate) certificates: Vec<CertificateDer<'static>>,
    /// One for each of the `certificates`.
    pub(crate) summaries: Vec<Summary>,
    pub(crate) lists: Vec<RevocationList>,
    has_commented_section: bool,
}

impl Sections {
    /// Reads a file that must have a certificate.
    pub(crate) fn read(file: &FileReference) -> Result<Self, FileError> {
        Ok(Self::read_with_key(file)?.0)
    }

    /// Like [`Self::read`], but also returns the section with the private key.
    pub(crate) fn read_with_key(file: &FileReference) -> Result<(Self, Option<String>), FileError> {
        let conversion = "`openssl x509 -inform der -in FILE -out NEW`, or PKCS#12 with `openssl \
                          pkcs12 -nodes -in FILE -out NEW`";
        let (sections, key) = Self::read_any(file, conversion)?;
        if sections.certificates.is_empty() {
            let why = "contains no certificate; in PEM format, it starts with -----BEGIN CERTIFICATE-----";
            return Err(FileError::in_file(file, why));
        }
        Ok((sections, key))
    }

    /// Reads a file with any sections, and also returns the first one with a private key. `conversion`
    /// is the command for the message about a file in DER.
    pub(crate) fn read_any(
        file: &FileReference,
        conversion: &str,
    ) -> Result<(Self, Option<String>), FileError> {
        let bytes = read_file(file)?;
        // DER begins with a SEQUENCE of ASN.1.
        if bytes.first() == Some(&0x30) && str::from_utf8(&bytes).is_err() {
            let why = format!("is binary, but lb reads PEM; convert DER with {conversion}");
            return Err(FileError::in_file(file, &why));
        }
        let original = String::from_utf8_lossy(&bytes);
        let text = COMMENT.replace_all(&original, "");
        let mut comments = COMMENT.find_iter(&original);
        let mut sections = Self {
            file: file.clone(),
            certificates: Vec::new(),
            summaries: Vec::new(),
            lists: Vec::new(),
            has_commented_section: comments.any(|it| MARKER.is_match(it.as_str())),
        };
        // The text of a line can be a part of a private key, so errors only have its number.
        let refuse = |offset: usize, fault: Fault| {
            let line = text[..offset].matches('\n').count() + 1;
            FileError::in_file(file, &fault.describe(line))
        };
        let check_text = |start: usize, end: usize| {
            let find = |pattern: &Regex| Some(start + pattern.find(&text[start..end])?.start());
            match (find(&MARKER), find(&OTHER_FORMAT)) {
                (Some(offset), _) => Err(refuse(offset, Fault::Damaged)),
                (None, Some(offset)) => Err(refuse(offset, Fault::OtherFormat)),
                (None, None) => Ok(()),
            }
        };
        let (mut key, mut end) = (None, 0);
        for found in SECTION.captures_iter(&text) {
            let (whole, (_, [section, label])) = (found.get_match(), found.extract());
            check_text(end, whole.start())?;
            // Other programs skip a section with a prefix, so an operator may have disabled it that way.
            let has_prefix = whole.start() > end && !text[..whole.start()].ends_with(['\n', '\r']);
            if has_prefix || section.matches("-----").count() != 4 {
                return Err(refuse(whole.start(), Fault::Damaged));
            }
            if label.ends_with("PRIVATE KEY") {
                key.get_or_insert_with(|| section.to_owned());
            }
            let added = sections.add(label, section.as_bytes());
            added.map_err(|fault| refuse(whole.start(), fault))?;
            end = whole.end();
        }
        check_text(end, text.len())?;
        Ok((sections, key))
    }

    fn add(&mut self, label: &str, section: &[u8]) -> Result<(), Fault> {
        match label {
            "CERTIFICATE" => {
                let der = CertificateDer::from_pem_slice(section).map_err(|_| Fault::Damaged)?;
                self.summaries
                    .push(Summary::of(&der).ok_or(Fault::Damaged)?);
                self.certificates.push(der);
            }
            "X509 CRL" => {
                let der = CertificateRevocationListDer::from_pem_slice(section).ok();
                let list = der.and_then(|der| RevocationList::parse(&der));
                self.lists.push(list.ok_or(Fault::Damaged)?);
            }
            "TRUSTED CERTIFICATE" | "X509 CERTIFICATE" => return Err(Fault::Label("x509")),
            "PKCS7" | "CMS" => return Err(Fault::Label("pkcs7 -print_certs")),
            _ if ["PRIVATE KEY", "PUBLIC KEY", "PARAMETERS", "REQUEST"]
                .iter()
                .any(|end| label.ends_with(end)) => {}
            _ => return Err(Fault::UnknownLabel),
        }
        Ok(())
    }

    /// Returns a warning if a certificate or a list is in comment lines.
    pub(crate) fn warn_about_comments(&self) -> Option<Warning> {
        self.has_commented_section.then(|| {
            let what =
                "has a certificate or a revocation list in lines that begin with #, which lb skips";
            Warning::note(&self.file, what, "remove these lines, or their #")
        })
    }

    /// Returns the warnings about a file whose revocation lists have no effect.
    pub(crate) fn warn_about_unused(&self) -> Vec<Warning> {
        let lists = self.lists.iter().map(|list| {
            let what = format!(
                "has a revocation list of {}, which lb does not use there",
                list.signed.issuer_text
            );
            let fix = "remove it; lb only looks for revoked clients, in tls.client_ca_file and \
                       tls.client_crl_file";
            Warning::note(&self.file, &what, fix)
        });
        lists.chain(self.warn_about_comments()).collect()
    }

    /// Returns a warning for each certificate that is not among the `used` ones of the key `proper`.
    pub(crate) fn warn_about_certificates(
        &self,
        used: &[CertificateDer<'_>],
        proper: &str,
    ) -> Vec<Warning> {
        let all = self.certificates.iter().zip(&self.summaries);
        let unused = all.filter(|(certificate, _)| !used.contains(certificate));
        let warnings = unused.map(|(_, summary)| {
            let name = &summary.subject_text;
            let what = format!("has the certificate {name}, which lb does not use there");
            let fix = format!("move it to the file of {proper}, or remove it");
            Warning::note(&self.file, &what, &fix)
        });
        warnings.collect()
    }
}

/// Why a part of a file cannot be read.
#[derive(Clone, Copy)]
enum Fault {
    Damaged,
    OtherFormat,
    /// With the command of `openssl` that converts the section.
    Label(&'static str),
    UnknownLabel,
}

impl Fault {
    fn describe(self, line: usize) -> String {
        match self {
            Self::Damaged => format!(
                "is not valid PEM: the section at line {line} is incomplete, indented or damaged; \
                 copy the file again"
            ),
            Self::OtherFormat => format!(
                "has data without a line -----BEGIN at line {line}; convert a revocation list with \
                 `openssl crl -inform der`, and a certificate with `openssl x509 -inform der`, after \
                 `base64 -d` if it is text"
            ),
            Self::Label(command) => format!(
                "has certificates in another format at line {line}; convert them with `openssl \
                 {command} -in FILE -out NEW`"
            ),
            Self::UnknownLabel => format!(
                "has an unknown type of section at line {line}; remove it, or convert it to \
                 CERTIFICATE or X509 CRL"
            ),
        }
    }
}
