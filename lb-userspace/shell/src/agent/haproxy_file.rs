//! Reads a `haproxy.cfg` as the agent's configuration: `lb run --haproxy-config`.

use std::collections::BTreeMap;
use std::env;
use std::path::PathBuf;

use lb_config::{Config, LoadError};
use lb_import::{InputFile, Warning, import_directly};

/// A `haproxy.cfg` with which the agent can run.
#[derive(Debug)]
pub struct Converted {
    /// The configuration.
    pub config: Config,
    /// True if the file determines the address of the web port.
    pub has_web_address: bool,
    /// What clients or servers can notice.
    pub differences: Vec<Warning>,
    /// What is guessed about the pools, and which protections they lack.
    pub remarks: Vec<String>,
}

/// Reads these files, and the files in these directories.
///
/// # Errors
/// A file cannot be read.
pub fn read(paths: &[PathBuf]) -> Result<Vec<InputFile>, LoadError> {
    let mut files = Vec::new();
    for path in paths {
        let read = InputFile::read(path);
        files.extend(read.map_err(|(path, source)| LoadError::Unreadable { path, source })?);
    }
    Ok(files)
}

/// Returns one text with the meaning of all `files`.
pub(super) fn join(files: &[InputFile]) -> String {
    let texts = files
        .iter()
        .map(|file| String::from_utf8_lossy(&file.bytes));
    texts.collect::<Vec<_>>().join("\n")
}

/// Converts `files`. `inspect` checks the other files that the configuration names.
///
/// # Errors
/// The lines with which `lb` cannot run, or the problems that `inspect` returns.
pub fn convert(
    files: Vec<InputFile>,
    inspect: impl FnOnce(&Config) -> Vec<(usize, String)>,
) -> Result<Converted, LoadError> {
    let path = files
        .first()
        .map(|file| file.path.clone())
        .unwrap_or_default();
    let imported = import_directly(files, variables()).map_err(|obstacles| {
        let lines = obstacles.iter().map(Warning::to_string);
        LoadError::NotConverted(lines.collect())
    })?;
    // Positions in the converted text would mean nothing to the operator.
    let mut config =
        Config::from_text(&path, &imported.text, inspect).map_err(|error| match error {
            LoadError::Invalid { path, problems } => {
                let lines = problems
                    .iter()
                    .map(|it| format!("{}: {}", path.display(), it.message));
                LoadError::NotConverted(lines.collect())
            }
            other => other,
        })?;
    config.web.listen = imported.web_address.or(config.web.listen);
    config.web.page = imported.page;
    Ok(Converted {
        config,
        has_web_address: imported.web_address.is_some(),
        differences: imported.warnings,
        remarks: imported.remarks,
    })
}

/// Returns the environment variables, which a `haproxy.cfg` can use.
pub fn variables() -> BTreeMap<String, String> {
    let variables = env::vars_os();
    let texts = variables
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    texts.collect()
}
