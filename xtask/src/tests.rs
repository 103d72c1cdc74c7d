//! Tests for rules about the source files that no compiler checks. A rule is a function that gets
//! the path and text of a file and returns its problems. The last test checks that each rule
//! detects an example violation.

use std::fs;
use std::path::{Path, PathBuf};

use lb_toolchain::output_of;

use crate::workspace::Workspace;

/// Maximum number of lines in a Rust file. Longer files must be split, because they usually do
/// several things.
const LINES_MAX: usize = 800;

/// Files that may contain the keyword `unsafe`: those that access packets, maps, kernel helpers and
/// raw system calls.
const UNSAFE_ALLOWED: [&str; 16] = [
    "lb-ebpf/",
    "lb-common/src/base/atomic.rs",
    "lb-common/src/tables/flow_buckets.rs",
    "lb-common/src/tables/flow_table.rs",
    "lb-common/src/tables/layout.rs",
    "lb-common/src/base/mapped.rs",
    "lb-common/src/base/pod.rs",
    "lb-common/src/tables/socket_cells.rs",
    "lb-userspace/checks/",
    "lb-userspace/host/",
    "lb-userspace/http/src/threads/accept.rs",
    "lb-userspace/kernel/",
    "lb-userspace/proxy/src/socket_queues.rs",
    "tests/lab/src/balancer/unit/mod.rs",
    "tests/lab/src/lab/",
    "tests/src/traffic/frames.rs",
];

/// File names that do not describe the content.
const VAGUE_FILE_NAMES: [&str; 4] = ["utils.rs", "helpers.rs", "common.rs", "types.rs"];

/// A source file. Its path is relative to the workspace.
struct Source {
    path: String,
    text: String,
}

impl Source {
    fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    /// Returns the lines with their numbers, starting at 1.
    fn lines(&self) -> impl Iterator<Item = (usize, &str)> {
        (1..).zip(self.text.lines())
    }
}

#[test]
fn no_file_is_too_long() {
    check(too_long);
}

#[test]
fn every_file_says_what_it_is_for() {
    check(no_header);
}

#[test]
fn the_unsafe_keyword_appears_only_in_allowed_files() {
    check(unsafe_elsewhere);
}

#[test]
fn no_file_has_a_vague_name() {
    check(vague_file_name);
}

#[test]
fn no_module_imports_from_a_higher_layer() {
    check(layer_violations);
}

#[test]
fn the_engine_and_the_crates_below_it_need_no_io_crate_and_no_ebpf_toolchain() {
    let mut cargo = Workspace::locate().unwrap().cargo("tree");
    cargo.args(["-p", "lb-engine", "-p", "lb-import", "--prefix", "none"]);
    let crates = output_of(&mut cargo).expect("cargo tree works");
    for name in ["aya ", "lb-object ", "mio ", "tokio ", "tracing "] {
        assert!(!crates.lines().any(|line| line.starts_with(name)), "{name}");
    }
}

#[test]
fn no_link_is_broken() {
    check(dead_link);
}

#[test]
fn no_file_has_a_marker_for_unfinished_work() {
    check(unfinished_work_markers);
}

#[test]
fn no_line_ends_with_whitespace() {
    check(trailing_whitespace);
}

#[test]
fn no_file_names_a_local_path_or_a_registry() {
    check(local_paths_and_registries);
}

fn too_long(source: &Source) -> Vec<String> {
    let lines = source.text.lines().count();
    if source.is_rust() && lines > LINES_MAX {
        return vec![format!("has {lines} lines, more than {LINES_MAX}")];
    }
    Vec::new()
}

fn no_header(source: &Source) -> Vec<String> {
    if source.is_rust() && !source.text.starts_with("//!") {
        return vec!["does not start with `//!`".into()];
    }
    Vec::new()
}

fn unsafe_elsewhere(source: &Source) -> Vec<String> {
    let allowed = UNSAFE_ALLOWED
        .iter()
        .any(|allowed| source.path.starts_with(allowed));
    if !source.is_rust() || allowed {
        return Vec::new();
    }
    let keyword = ["un", "safe"].concat();
    let code = |line: &str| line.split("//").next().unwrap_or_default().to_owned();
    source
        .lines()
        .filter(|(_, line)| {
            code(line)
                .split(|character: char| !character.is_alphanumeric() && !"_-".contains(character))
                .any(|word| word == keyword)
        })
        .map(|(number, _)| format!("line {number}: `{keyword}`, which only some files may use"))
        .collect()
}

fn vague_file_name(source: &Source) -> Vec<String> {
    let name = source.path.rsplit('/').next().unwrap_or_default();
    if VAGUE_FILE_NAMES.contains(&name) {
        return vec!["has a name that does not describe the content".into()];
    }
    Vec::new()
}

fn unfinished_work_markers(source: &Source) -> Vec<String> {
    // The words are written in two pieces, so that this file does not break its own rule.
    find_words(source, &[["to", "do!("], ["FIX", "ME"], ["XX", "X:"]])
}

fn local_paths_and_registries(source: &Source) -> Vec<String> {
    find_words(
        source,
        &[
            ["crates.", "io"],
            ["npmjs.", "org"],
            ["pypi.", "org"],
            ["arti", "factory"],
            ["/wo", "rk/"],
            ["/ro", "ot/"],
        ],
    )
}

fn trailing_whitespace(source: &Source) -> Vec<String> {
    source
        .lines()
        .filter(|(_, line)| line.ends_with([' ', '\t']))
        .map(|(number, _)| format!("line {number} ends with whitespace"))
        .collect()
}

/// The modules of a crate, from the lowest layer to the highest. A module imports only
/// from its own layer and from the layers before it. The compiler checks this between crates, but
/// not inside one.
const LAYERS: [(&str, &[&str]); 6] = [
    (
        "lb-common/src/",
        &[
            "base", "wire", "tables", "packet", "policy", "datapath", "dry_run", "fake",
        ],
    ),
    (
        "lb-userspace/config/src/",
        &["base", "model", "parser", "read", "runtime"],
    ),
    ("lb-userspace/host/src/", &["process", "network"]),
    (
        "lb-userspace/engine/src/",
        &[
            "durations",
            "fate",
            "sessions",
            "server",
            "host_rules",
            "event",
            "record",
            "verdict",
            "tables",
            "queue",
            "action",
            "pool",
            "layers",
            "agent",
            "traffic",
            "coordination",
            "balancer",
        ],
    ),
    (
        "lb-userspace/http/src/",
        &[
            "message",
            "decision",
            "service",
            "transport",
            "request",
            "http1",
            "http2",
            "threads",
        ],
    ),
    (
        "lb-userspace/shell/src/",
        &["paths", "kubernetes", "peers", "operator", "agent"],
    ),
];

/// Finds imports from a higher layer. Such imports are allowed in tests.
fn layer_violations(source: &Source) -> Vec<String> {
    LAYERS
        .iter()
        .flat_map(|&(folder, layers)| imports_from_above(source, folder, layers))
        .collect()
}

fn imports_from_above(source: &Source, folder: &str, layers: &[&str]) -> Vec<String> {
    let Some(path) = source.path.strip_prefix(folder) else {
        return Vec::new();
    };
    let is_tests = path.contains("/tests") || path.starts_with("tests");
    let layer = path.split(['/', '.']).next().unwrap_or_default();
    let Some(own_index) = layers.iter().position(|&name| name == layer) else {
        return Vec::new();
    };
    let code = source.lines().filter(|_| !is_tests);
    let code = code.take_while(|(_, line)| *line != "mod tests {");
    code.filter(|(_, line)| !line.trim_start().starts_with("//"))
        .flat_map(|(number, line)| {
            let imported = line.split("crate::").skip(1).map(|rest| {
                let end = rest.find(|letter: char| !letter.is_alphanumeric() && letter != '_');
                &rest[..end.unwrap_or(rest.len())]
            });
            imported.map(move |name| (number, name))
        })
        .filter(|(_, name)| layers[own_index + 1..].contains(name))
        .map(|(number, name)| format!("line {number}: {name} is a higher layer"))
        .collect()
}

/// Finds links to files or headings in this workspace that do not exist.
fn dead_link(source: &Source) -> Vec<String> {
    if !source.path.ends_with(".md") {
        return Vec::new();
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let page = root.join(&source.path);
    let mut is_in_code_block = false;
    let mut dead_links = Vec::new();
    for (number, line) in source.lines() {
        is_in_code_block ^= line.trim_start().starts_with("```");
        let links = line.split("](").skip(1).filter(|_| !is_in_code_block);
        for link in links.filter_map(|rest| Some(rest.split_once(')')?.0)) {
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            if file.contains("://") {
                continue;
            }
            let target = match file {
                "" => page.clone(),
                file => page.with_file_name(file),
            };
            let found = match heading {
                "" => target.exists(),
                heading => fs::read_to_string(target)
                    .is_ok_and(|text| text.lines().any(|line| anchor(line) == heading)),
            };
            if !found {
                dead_links.push(format!("line {number}: {link} does not exist"));
            }
        }
    }
    dead_links
}

/// Returns the link target of a heading, or an empty string if the line is not a heading.
pub fn anchor(line: &str) -> String {
    let Some((_, heading)) = line.split_once("# ").filter(|_| line.starts_with('#')) else {
        return String::new();
    };
    let heading = heading.trim().to_lowercase().replace(' ', "-");
    let is_kept = |letter: &char| letter.is_alphanumeric() || "-_".contains(*letter);
    heading.chars().filter(is_kept).collect()
}

/// Finds lines with one of the words. Each word is given in two pieces.
fn find_words(source: &Source, words: &[[&str; 2]]) -> Vec<String> {
    let mut found = Vec::new();
    for word in words.iter().map(|parts| parts.concat()) {
        let lines = source.lines().filter(|(_, line)| line.contains(&word));
        found.extend(lines.map(|(number, _)| format!("line {number}: `{word}`")));
    }
    found
}

/// Fails if the rule finds something in any file.
fn check(rule: fn(&Source) -> Vec<String>) {
    let mut problems = Vec::new();
    for source in sources() {
        let found = rule(&source);
        problems.extend(
            found
                .iter()
                .map(|problem| format!("{} {problem}", source.path)),
        );
    }
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

/// Returns all text files that people write.
fn sources() -> Vec<Source> {
    let mut sources = Vec::new();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    collect(&root, &root, &mut sources);
    assert!(sources.len() > 20, "only {} files found", sources.len());
    sources
}

/// Reads all text files that people write, but not those that tools generate.
fn collect(root: &Path, directory: &Path, sources: &mut Vec<Source>) {
    let mut entries: Vec<PathBuf> = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    entries.sort();
    for path in entries {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() {
            if !matches!(name.as_str(), "target" | ".git") {
                collect(root, &path, sources);
            }
            continue;
        }
        let relative = path.strip_prefix(root).unwrap().display().to_string();
        let is_handwritten = [".rs", ".toml", ".md", ".sh", ".yml"]
            .iter()
            .any(|end| name.ends_with(end));
        if is_handwritten || relative.starts_with(".ci/") {
            sources.push(Source {
                path: relative,
                text: fs::read_to_string(&path).unwrap(),
            });
        }
    }
}

#[test]
fn each_rule_detects_an_example_violation() {
    let source = |path: &str, text: &str| Source {
        path: path.into(),
        text: text.into(),
    };
    let keyword = ["un", "safe"].concat();
    let fix = ["FIX", "ME"].concat();
    let host = ["index.crates.", "io"].concat();
    let block = format!("//! x\nfn f() {{ {keyword} {{}} }}");

    assert_eq!(too_long(&source("a.rs", &"x\n".repeat(801))).len(), 1);
    assert_eq!(too_long(&source("a.rs", &"x\n".repeat(800))).len(), 0);
    assert_eq!(no_header(&source("a.rs", "fn f() {}")).len(), 1);
    assert_eq!(no_header(&source("a.toml", "[package]")).len(), 0);
    assert_eq!(unsafe_elsewhere(&source("xtask/src/a.rs", &block)).len(), 1);
    assert_eq!(
        unsafe_elsewhere(&source("lb-ebpf/src/a.rs", &block)).len(),
        0
    );
    let mention = format!("//! {keyword} is a word; {keyword}_code = \"deny\"");
    assert_eq!(unsafe_elsewhere(&source("a.rs", &mention)).len(), 0);
    assert_eq!(vague_file_name(&source("a/utils.rs", "")).len(), 1);
    assert_eq!(
        vague_file_name(&source("lb-common/src/lib.rs", "")).len(),
        0
    );
    assert_eq!(
        unfinished_work_markers(&source("a.rs", &format!("// {fix}"))).len(),
        1
    );
    assert_eq!(local_paths_and_registries(&source("a.md", &host)).len(), 1);
    assert_eq!(trailing_whitespace(&source("a.md", "a \nb\n\t")).len(), 2);
    let import = |path| source(path, "//! x\nuse crate::agent::run;\n");
    assert_eq!(
        layer_violations(&import("lb-userspace/shell/src/paths/mod.rs")).len(),
        1
    );
    assert_eq!(
        layer_violations(&import("lb-userspace/shell/src/agent/start.rs")).len(),
        0
    );
    let after_test_module = "#[cfg(test)]\nmod tests;\nuse crate::pool::Pool;\n";
    let leader = source("lb-userspace/engine/src/verdict/mod.rs", after_test_module);
    assert_eq!(layer_violations(&leader).len(), 1);
    let import = |path| source(path, "//! x\nuse crate::tables::flow::Flow;\n");
    assert_eq!(
        layer_violations(&import("lb-common/src/wire/tcp.rs")).len(),
        1
    );
    assert_eq!(
        layer_violations(&import("lb-common/src/policy/steer.rs")).len(),
        0
    );
    let links = "[a](README.md) [b](docs/guides/limits.md#source-ports) [c](none.md) [d](#none)";
    assert_eq!(dead_link(&source("a.md", links)).len(), 2);
    assert_eq!(anchor("## `nat`, one arm"), "nat-one-arm");
}
