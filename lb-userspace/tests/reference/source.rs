//! Reads facts from the source code: doc comments, and the keys of the agent's log.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use proc_macro2::{TokenStream, TokenTree};
use syn::visit::Visit;
use syn::{Attribute, Expr, Lit, Macro, Meta};

use crate::markdown::code_list;

/// Adds all Rust files below `folder` to `found`, except tests.
fn collect_source_files(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if path.is_dir() && name != "tests" {
            collect_source_files(&path, found);
        } else if name.ends_with(".rs") && name != "tests.rs" {
            found.push(path);
        }
    }
    found.sort();
}

/// Parses all Rust files below `folder`, except tests.
pub fn parse_folder(folder: &str) -> Vec<syn::File> {
    let mut files = Vec::new();
    collect_source_files(Path::new(folder), &mut files);
    let texts = files.iter().map(|file| fs::read_to_string(file).unwrap());
    texts.map(|text| syn::parse_file(&text).unwrap()).collect()
}

/// Returns a doc comment as one line.
pub fn doc_text(attributes: &[Attribute]) -> String {
    let lines = attributes.iter().filter_map(|attribute| {
        let Meta::NameValue(pair) = &attribute.meta else {
            return None;
        };
        match &pair.value {
            Expr::Lit(value) if pair.path.is_ident("doc") => match &value.lit {
                Lit::Str(line) => Some(line.value().trim().to_owned()),
                _ => None,
            },
            _ => None,
        }
    });
    lines.collect::<Vec<_>>().join(" ")
}

/// The keys of log lines in the agent's log.
#[derive(Default)]
struct LogKeys(BTreeSet<String>);

impl LogKeys {
    /// Collects the keys from the arguments of a logging macro.
    fn read(&mut self, arguments: TokenStream) {
        let mut key = String::new();
        let mut is_in_value = false;
        for token in arguments {
            match token {
                TokenTree::Punct(punct) if punct.as_char() == ',' => {
                    if !key.is_empty() {
                        self.0.insert(std::mem::take(&mut key));
                    }
                    is_in_value = false;
                }
                TokenTree::Punct(punct) if punct.as_char() == '=' => is_in_value = true,
                TokenTree::Ident(part) if !is_in_value => key = part.to_string(),
                // The message follows the keys.
                TokenTree::Literal(_) if !is_in_value => return,
                _ => {}
            }
        }
    }
}

impl<'ast> Visit<'ast> for LogKeys {
    fn visit_macro(&mut self, invocation: &'ast Macro) {
        let levels = ["error", "warn", "info"];
        if levels.iter().any(|level| invocation.path.is_ident(level)) {
            self.read(invocation.tokens.clone());
        }
    }
}

/// Returns the keys of the agent's log.
pub fn log_keys() -> String {
    let mut keys = LogKeys::default();
    let folders = [
        "src",
        "shell/src",
        "host/src",
        "kernel/src",
        "proxy/src",
        "checks/src",
    ]
    .map(parse_folder);
    folders
        .iter()
        .flatten()
        .for_each(|file| keys.visit_file(file));
    code_list(keys.0) + ".\n"
}
