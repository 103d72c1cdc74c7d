//! Converts a `haproxy.cfg` for an agent that runs with the result at once, as in a container.
//!
//! No operator reads this result. So each warning rejects the file, unless it is marked as minor.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use lb_config::{Program, StatisticsPage};

use super::files::Files;
use super::{
    ImportError, ImportOptions, InputFile, Warning, convert, detect_program, write_result,
};

/// A `haproxy.cfg` with which `lb` can run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectImport {
    /// The text of a valid `lb.toml`.
    pub text: String,
    /// The minor differences to HAProxy.
    pub warnings: Vec<Warning>,
    /// What is guessed about the pools, and which protections they lack.
    pub remarks: Vec<String>,
    /// The address for the web port, if the file determines one.
    pub web_address: Option<SocketAddr>,
    /// What the web port takes over from HAProxy's page.
    pub page: StatisticsPage,
}

/// Converts the files of HAProxy in `inputs`, which can use the environment's `variables`.
///
/// # Errors
/// The lines because of which clients could reach the wrong server, or be admitted by mistake.
pub fn import_directly(
    inputs: Vec<InputFile>,
    variables: BTreeMap<String, String>,
) -> Result<DirectImport, Vec<Warning>> {
    let options = ImportOptions {
        adds_addresses: true,
        variables,
        ..ImportOptions::default()
    };
    let mut files = Files::default();
    let read = |files: &mut Files| {
        for input in inputs {
            files.add(input)?;
        }
        match detect_program(files) {
            Ok(Program::HaProxy) => convert(Program::HaProxy, files, &options),
            _ => Err(ImportError::NotHaproxy),
        }
    };
    let mut source = read(&mut files).map_err(|error| {
        vec![Warning {
            location: files.locate(error.line()),
            message: error.to_string(),
            is_minor: false,
        }]
    })?;
    // In a container, the kernel program does not see the clients on loopback.
    let services = source.services.iter_mut();
    for service in services.filter(|service| service.listen.ip().is_loopback()) {
        service.use_proxy();
    }
    let statistics = std::mem::take(&mut source.statistics);
    source.notes.replace_lines(statistics.notes);
    let result = write_result(&files, &source, &options);
    let (warnings, obstacles): (Vec<_>, Vec<_>) =
        result.warnings.into_iter().partition(|it| it.is_minor);
    if !obstacles.is_empty() {
        return Err(obstacles);
    }
    if source.services.is_empty() {
        return Err(vec![Warning {
            location: files.locate(None),
            message: "there is no `listen` or `frontend` with servers".to_owned(),
            is_minor: false,
        }]);
    }
    let mut remarks = result.remarks;
    if !remarks.is_empty() {
        remarks.push("to follow this advice, convert the file with `lb import`".to_owned());
    }
    Ok(DirectImport {
        text: result.text,
        warnings,
        remarks,
        web_address: statistics.address,
        page: statistics.page,
    })
}
