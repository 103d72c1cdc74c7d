//! Tests the files of `--http-certificate` and its companions, with errors in the terms of the options.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use lb_config::Config;

use super::target::AccessOptions;
use crate::cli::unit_access;

/// The fix for a missing key in the errors of `lb_tls`, which are for a configuration file.
const SET_KEY: &str = "set key = \"FILE\"";

/// Returns an error if the agent would reject one of the files. `config` must be that of `access`.
pub(super) fn check(config: &Config, access: &AccessOptions) -> Result<(), String> {
    let files = access.http_files();
    // The configuration may be for `lb.service`, which can read a key that this user cannot.
    let is_denied =
        |file: &Path| File::open(file).is_err_and(|it| it.kind() == ErrorKind::PermissionDenied);
    let describe = |text: String| {
        // The CA of the servers has no such option, and may not exist yet.
        let starts_text =
            |(_, file): &&(&str, &Path)| text.starts_with(&format!("{} ", file.display()));
        let &(option, _) = files
            .iter()
            .find(starts_text)
            .filter(|(_, file)| !is_denied(file))?;
        let fix = match option {
            "--http-certificate" => "add --http-key FILE",
            _ => "append the key to this file",
        };
        Some(format!("{option}: {}", text.replace(SET_KEY, fix)))
    };
    let errors = lb_tls::check_services(config).into_iter();
    let problems = Vec::from_iter(errors.filter_map(|error| describe(error.to_string())));
    match problems.is_empty() {
        true => Ok(()),
        false => Err(problems.join("\nlb: ")),
    }
}

/// Returns a paragraph for each file that works, but not with all clients, one with what
/// `lb.service` needs to read the files, and one about revoked clients.
pub(super) fn advise(config: &Config, access: &AccessOptions) -> Vec<String> {
    let files = Vec::from_iter(access.http_files().into_iter().map(|(_, file)| file));
    let unreadable = unit_access::unreadable(&files);
    let unreadable = (!unreadable.is_empty()).then(|| unreadable.join(".\n"));
    let texts = lb_tls::find_warnings(config).into_iter().chain(unreadable);
    let revoked = access.http_server_certificate.as_ref().map(|_| {
        "At the port of --http, the servers only see the certificate of lb, so their own list of revoked \
         certificates no longer applies.\nIf they have such a list, append it to the file of --http-client-ca".to_owned()
    });
    texts
        .chain(revoked)
        .map(|text| format!("\n{text}."))
        .collect()
}
