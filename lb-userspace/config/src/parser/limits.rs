//! Limits for the size of a configuration file. Below them, the time and the memory for reading a
//! file grow linearly with its size. The TOML parser has its own limit for nesting.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use lb_common::tables::service::ServiceId;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Error};

use super::problem::Problems;

/// Maximum size of a file in bytes. That is enough for the largest configuration that fits the
/// kernel's tables.
pub const FILE_MAX: usize = 8 << 20;

/// Maximum size of a file for which several syntax errors are collected. Each error needs hundreds
/// of times more memory than its cause.
const RECOVERED_MAX: usize = 1 << 20;

/// Maximum length of a key in bytes. The name of a table is repeated in each of its problems.
const KEY_MAX: usize = 256;

/// Reads a file that may be a pipe or a device without an end.
///
/// # Errors
/// The file cannot be read, or is larger than [`FILE_MAX`].
pub fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut start = File::open(path)?.take(FILE_MAX as u64 + 1);
    if start.read_to_end(&mut bytes)? > FILE_MAX {
        let reason = format!(
            "it is larger than {} MiB; select a smaller file",
            FILE_MAX >> 20
        );
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, reason));
    }
    Ok(bytes)
}

/// Parses a file. Returns the document, which is incomplete if there are errors.
pub(crate) fn parse_toml(text: &str) -> (Spanned<DeTable<'_>>, Vec<Error>) {
    if text.len() <= RECOVERED_MAX {
        return DeTable::parse_recoverable(text);
    }
    match DeTable::parse(text) {
        Ok(document) => (document, Vec::new()),
        Err(first) => (Spanned::new(0..0, DeTable::new()), vec![first]),
    }
}

/// Reports a file with more services than the kernel's table has room for. The defaults of the systems
/// would multiply its size before the exact count rejects it.
pub(crate) fn report_excess_services(document: &DeTable<'_>, problems: &Problems) {
    let maximum = ServiceId::CAPACITY as usize;
    let services = document.get("service");
    let Some(services) = services.and_then(|services| services.get_ref().as_table()) else {
        return;
    };
    if let Some((name, _)) = services.iter().nth(maximum) {
        let count = services.len();
        let reason =
            format!("too many services: {count}, but the maximum is {maximum}; use fewer services");
        problems.report(&name.span(), reason);
    }
}

/// Reports the keys in `table` and its subtables that are too long.
pub(crate) fn report_long_keys(table: &DeTable<'_>, problems: &Problems) {
    for (key, value) in table {
        let length = key.get_ref().len();
        if length > KEY_MAX {
            let reason = format!("the key has {length} bytes; write at most {KEY_MAX}");
            problems.report(&key.span(), reason);
        }
        if let DeValue::Table(inner) = value.get_ref() {
            report_long_keys(inner, problems);
        }
    }
}
