//! Compares restrictions of TLS with what `lb` always allows: TLS 1.2 and 1.3, with ECDHE, and with
//! AES-GCM or ChaCha20. The weakest of these have a strength of 128 bits.

use std::collections::BTreeMap;

use super::sections::Section;
use crate::line::Line;
use crate::model::{Notes, Severity};

/// Why a restriction is not kept, and how much that matters.
type Loss = (&'static str, Severity);

const ALLOWS_TLS_12: Loss = ("`lb` also allows TLS 1.2", Severity::Access);
const NEEDS_TLS_12: Loss = ("`lb` needs at least TLS 1.2", Severity::Minor);
const UNRESTRICTED: Loss = ("`lb` has no such restriction", Severity::Access);

/// The words of OpenSSL that select each cipher of `lb` for TLS 1.2.
const COMMON_ALIASES: [&str; 10] = [
    "ALL",
    "DEFAULT",
    "HIGH",
    "PROFILE=SYSTEM",
    "TLSv1.2",
    "ECDH",
    "ECDHE",
    "EECDH",
    "kECDHE",
    "kEECDH",
];
/// The ciphers for TLS 1.2, each with its further aliases. The weakest one comes first.
const CIPHERS: [(&str, &[&str]); 3] = [
    ("AES128-GCM-SHA256", &["AES", "AESGCM", "AES128"]),
    ("AES256-GCM-SHA384", &["AES", "AESGCM", "AES256"]),
    ("CHACHA20-POLY1305", &["CHACHA20"]),
];
/// The ciphers for TLS 1.3, in the same order.
const SUITES: [&str; 3] = [
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
];
/// The names of the weakest curves of `lb`.
const CURVES: [&str; 4] = ["x25519", "p-256", "prime256v1", "secp256r1"];

/// The options of a port or a server that `lb` does not keep, each with its line.
#[derive(Clone, Debug, Default)]
pub(super) struct Policy(BTreeMap<String, (usize, Loss)>);

impl Policy {
    /// Returns the defaults that `global` has for `side`, which is `bind` or `server`.
    pub(super) fn of_global<'a>(sections: impl Iterator<Item = &'a Section>, side: &str) -> Self {
        let (mut policy, prefix) = (Self::default(), format!("ssl-default-{side}-"));
        for line in sections.flat_map(|section| &section.lines) {
            let keyword = line.lowercase_word(0);
            match keyword.strip_prefix(&prefix) {
                Some("options") => {
                    for index in 1..line.words.len() {
                        policy.add(line, &line.lowercase_word(index), line.word(index + 1));
                    }
                }
                option => policy.add(line, option.unwrap_or(&keyword), line.word(1)),
            }
        }
        policy
    }

    /// Adds an option of `line`, which replaces an earlier one; no-op if it restricts nothing.
    pub(super) fn add(&mut self, line: &Line, option: &str, value: &str) {
        let loss = match option {
            "ssl-min-ver" => match &*value.to_ascii_lowercase() {
                "tlsv1.2" => None,
                "sslv3" | "tlsv1.0" | "tlsv1.1" => Some(NEEDS_TLS_12),
                _ => Some(ALLOWS_TLS_12),
            },
            "force-tlsv13" | "no-tlsv12" => Some(ALLOWS_TLS_12),
            "force-sslv3" | "force-tlsv10" | "force-tlsv11" => Some(NEEDS_TLS_12),
            "ciphers" => compare_ciphers(value),
            "ciphersuites" => {
                describe_excluded(SUITES.map(|suite| allows(value, |word| word == suite)))
            }
            "curves" | "ecdhe" => {
                let is_weakest = |name: &str| CURVES.contains(&&*name.to_ascii_lowercase());
                let reason = "`lb` also allows the curves X25519 and P-256";
                (!value.split(':').any(is_weakest)).then_some((reason, Severity::Access))
            }
            "ssl-security-level" => (!is_usual_level(value)).then_some(UNRESTRICTED),
            "sigalgs" | "client-sigalgs" | "ssl-propquery" => Some(UNRESTRICTED),
            "strict-sni" => Some((
                "`lb` serves clients that ask for any name",
                Severity::Access,
            )),
            _ => return,
        };
        match loss {
            Some(loss) => self.0.insert(option.to_owned(), (line.number, loss)),
            None => self.0.remove(option),
        };
    }

    /// Reports the options that are lost.
    pub(super) fn report(&self, notes: &mut Notes) {
        for (option, &(line, (reason, severity))) in &self.0 {
            notes.add(line, option.clone(), reason.to_owned(), severity);
        }
    }
}

/// Returns true for a security level of OpenSSL that accepts RSA with 2048 bits, as `lb` does.
fn is_usual_level(level: &str) -> bool {
    matches!(level, "0" | "1" | "2")
}

fn compare_ciphers(list: &str) -> Option<Loss> {
    let mut levels = list.split("@SECLEVEL=").skip(1);
    if levels.any(|rest| !rest.get(..1).is_some_and(is_usual_level)) {
        return Some(UNRESTRICTED);
    }
    describe_excluded(CIPHERS.map(|(cipher, aliases)| {
        // The certificate decides which of the two is used.
        let keys = [("RSA", &["aRSA"][..]), ("ECDSA", &["aECDSA", "ECDSA"][..])];
        keys.iter().any(|(key, key_aliases)| {
            let name = format!("ECDHE-{key}-{cipher}");
            let aliases = [&COMMON_ALIASES[..], aliases, key_aliases].concat();
            allows(list, |word| word == name || aliases.contains(&word))
        })
    }))
}

/// Returns the loss if a list does not allow each cipher of `lb`.
fn describe_excluded(is_allowed: [bool; 3]) -> Option<Loss> {
    match is_allowed {
        [true, true, true] => None,
        [false, ..] => Some(("`lb` also allows AES-128 with GCM", Severity::Access)),
        [true, ..] => Some((
            "`lb` also allows AES-256 with GCM and ChaCha20, which are no weaker",
            Severity::Minor,
        )),
    }
}

/// Returns true if a cipher list of OpenSSL has the cipher that `is_name` recognizes.
fn allows(list: &str, is_name: impl Fn(&str) -> bool) -> bool {
    let selects = |rule: &str| rule.split('+').all(&is_name);
    let mut is_allowed = false;
    for rule in list.split([':', ',', ' ', '@']) {
        match rule.split_at_checked(1) {
            Some(("!", rest)) if selects(rest) => return false,
            Some(("-", rest)) if selects(rest) => is_allowed = false,
            _ => is_allowed |= selects(rule),
        }
    }
    is_allowed
}
