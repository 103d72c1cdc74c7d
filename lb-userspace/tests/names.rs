//! `docs/reference/names.md` lists all names that scripts and tools use. It is generated from the source
//! code, so this test fails if a name is renamed or removed.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use lb_api::{COLUMNS, path};
use lb_userspace::shell::operator::connection_log::line;
use lb_userspace::shell::operator::web::metrics::list;
use proc_macro2::{TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Attribute, Expr, Fields, ItemStruct, Lit, Macro, Meta, Type};

const PAGE: &str = "../docs/reference/names.md";

const HEAD: &str = "\
# Names of metrics, API fields and log keys
Scripts, dashboards and monitoring tools can rely on these names.
Later releases may add names, but never rename or remove one.
This page is generated from the source code by `WRITE=1 cargo test -p lb-userspace --test names`.
";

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

fn parse_source_file(path: &Path) -> syn::File {
    syn::parse_file(&fs::read_to_string(path).unwrap()).unwrap()
}

/// Returns the first sentence of a doc comment, without links.
fn doc_text(attributes: &[Attribute]) -> String {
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
    let text = lines.collect::<Vec<_>>().join(" ");
    let first = text.split_inclusive(". ").next().unwrap_or_default();
    let link = regex::Regex::new(r"\[(`?[^\]]+`?)\](\([^)]*\))?").unwrap();
    link.replace_all(first.trim().trim_end_matches('.'), "$1")
        .replace('|', "\\|")
        .replace("`None`", "`null`")
}

/// The structs of the API's responses, with their fields.
#[derive(Default)]
struct ApiStructs {
    structs: Vec<ItemStruct>,
}

impl<'ast> Visit<'ast> for ApiStructs {
    fn visit_item_struct(&mut self, item: &'ast ItemStruct) {
        let serialized = item.attrs.iter().any(|attribute| {
            matches!(&attribute.meta, Meta::List(list) if list.path.is_ident("derive")
                && list.tokens.to_string().contains("Serialize"))
        });
        if serialized && matches!(item.fields, Fields::Named(_)) {
            self.structs.push(item.clone());
        }
    }
}

/// Returns the names of all types in `ty`.
fn type_names(ty: &Type) -> Vec<String> {
    struct Names(Vec<String>);
    impl<'ast> Visit<'ast> for Names {
        fn visit_path_segment(&mut self, segment: &'ast syn::PathSegment) {
            self.0.push(segment.ident.to_string());
            visit::visit_path_segment(self, segment);
        }
    }
    let mut names = Names(Vec::new());
    names.visit_type(ty);
    names.0
}

fn write_api_fields(page: &mut String) {
    let mut api_structs = ApiStructs::default();
    let mut files = Vec::new();
    collect_source_files(Path::new("api/src"), &mut files);
    files.sort_by_key(|file| !file.ends_with("lib.rs"));
    for file in &files {
        api_structs.visit_file(&parse_source_file(file));
    }
    let known: BTreeSet<String> = api_structs
        .structs
        .iter()
        .map(|item| item.ident.to_string())
        .collect();
    for item in &api_structs.structs {
        let name = item.ident.to_string();
        writeln!(
            page,
            "\n### {name}\n{}.\n\n| field | meaning |\n|---|---|",
            doc_text(&item.attrs)
        )
        .unwrap();
        for field in &item.fields {
            let mut text = doc_text(&field.attrs);
            for part in type_names(&field.ty)
                .iter()
                .filter(|part| known.contains(*part))
            {
                write!(text, ": [{part}](#{})", part.to_lowercase()).unwrap();
            }
            writeln!(page, "| `{}` | {text} |", field.ident.as_ref().unwrap()).unwrap();
        }
    }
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

fn quoted<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let names = names.map(|name| format!("`{name}`"));
    names.collect::<Vec<_>>().join(", ")
}

fn page() -> String {
    let mut page = HEAD.to_owned();
    page += "\n## Metrics\n[Metrics](metrics.md) shows how to use them.\n\n| name | type | labels | meaning |\n|---|---|---|---|\n";
    for metric in list() {
        let kind = format!("{:?}", metric.kind).to_lowercase();
        let labels = quoted(metric.labels.iter().copied());
        writeln!(
            page,
            "| `{}` | {kind} | {labels} | {} |",
            metric.name, metric.help
        )
        .unwrap();
    }
    page +=
        "\n## JSON\nThe responses of the [admin API](admin-api.md) and the output of `--json`.\n";
    let paths = quoted(path::GET_PATHS.into_iter().chain(path::POST_PATHS));
    writeln!(page, "Paths: {paths}.").unwrap();
    write_api_fields(&mut page);
    page += "\n## Columns of `lb stats --csv`\nThe columns of HAProxy's `show stat`. Columns without a description are empty.\n\n| column | content |\n|---|---|\n";
    for (name, text) in COLUMNS {
        writeln!(page, "| `{name}` | {text} |").unwrap();
    }
    page += "\n## Fields of the connection log\nThey are described in [Connection log](connection-log.md#fields): ";
    page += &quoted(line::FIELDS.iter().map(|field| field.name));
    page += ".\n\n## Keys of the agent's log\nWith `--log-format json`, a log line has `message` and some of these keys: ";
    let mut keys = LogKeys::default();
    let mut files = Vec::new();
    collect_source_files(Path::new("src"), &mut files);
    for file in &files {
        keys.visit_file(&parse_source_file(file));
    }
    page += &quoted(keys.0.iter().map(String::as_str));
    page += ".\n";
    page
}

#[test]
fn all_machine_readable_names_are_documented() {
    let page = page();
    if std::env::var_os("WRITE").is_some() {
        fs::write(PAGE, &page).unwrap();
    }
    let written = fs::read_to_string(PAGE).unwrap();
    let (written, page): (BTreeSet<_>, BTreeSet<_>) =
        (written.lines().collect(), page.lines().collect());
    let removed: Vec<_> = written.difference(&page).collect();
    let new: Vec<_> = page.difference(&written).collect();
    assert!(
        removed.is_empty() && new.is_empty(),
        "removed, although programs may use it: {removed:#?}\nnot in {PAGE}: {new:#?}\nThe first lines of {PAGE} \
         have the command that updates it."
    );
}
