//! Lists the files in `systems`, so that a new system needs no change in the source code.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=systems");
    let mut names = Vec::new();
    for entry in fs::read_dir("systems")? {
        let file = entry?.file_name();
        names.extend(
            file.to_string_lossy()
                .strip_suffix(".toml")
                .map(str::to_owned),
        );
    }
    names.sort();
    let mut list = String::new();
    for name in names {
        let path = format!("concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/systems/{name}.toml\")");
        let _ = writeln!(list, "(\"{name}\", include_str!({path})),");
    }
    let directory = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    fs::write(directory.join("systems.rs"), format!("&[{list}]"))
}
