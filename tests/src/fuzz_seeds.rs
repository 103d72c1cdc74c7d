//! Writes the initial inputs of a coverage-guided fuzzer.

use std::path::Path;
use std::{env, fs, io};

/// Environment variable with the directory for the inputs. If it is not set, none are written.
const DIRECTORY: &str = "LB_FUZZ_SEEDS";

/// Replaces the content of the directory with one file for each input.
///
/// # Panics
/// A file cannot be written.
pub fn write(inputs: impl Iterator<Item = Vec<u8>>) {
    if let Some(directory) = env::var_os(DIRECTORY) {
        write_files(Path::new(&directory), inputs).expect("the seeds can be written");
    }
}

fn write_files(directory: &Path, inputs: impl Iterator<Item = Vec<u8>>) -> io::Result<()> {
    if directory.exists() {
        fs::remove_dir_all(directory)?;
    }
    fs::create_dir_all(directory)?;
    for (number, input) in inputs.enumerate() {
        fs::write(directory.join(format!("{number:04}")), input)?;
    }
    Ok(())
}
