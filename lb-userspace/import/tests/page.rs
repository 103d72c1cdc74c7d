//! Generates the tables of `docs/guides/coming-from-haproxy.md` from `directives.toml`.

use std::fs;

use serde::Deserialize;

const PAGE: &str = "../../docs/guides/coming-from-haproxy.md";

/// The last line of the page that people write.
const MARKER: &str =
    "The rest of this page is generated from `lb-userspace/import/directives.toml`.\n";

/// The tables of `directives.toml` with their headings.
const TABLES: [(&str, &str); 6] = [
    ("haproxy_sections", "HAProxy: sections"),
    ("haproxy_bind", "HAProxy: `bind`"),
    ("haproxy_server", "HAProxy: `server`"),
    ("haproxy_checks", "HAProxy: checks"),
    ("nginx", "nginx: `stream`"),
    ("keepalived", "keepalived: `virtual_server`"),
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    directives: Vec<String>,
    effect: String,
    #[serde(default, rename = "needs_http")]
    _needs_http: bool,
    #[serde(default, rename = "minor")]
    _minor: Vec<String>,
    replacement: Option<String>,
    #[serde(default)]
    remark: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DefaultRow {
    program: String,
    directive: String,
    value: Value,
    versions: String,
    key: String,
    key_default: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Value {
    Time(String),
    Number(u32),
    Text(String),
}

impl Row {
    fn to_markdown(&self) -> String {
        let (replacement, mark) = match self.effect.as_str() {
            "converted" => (self.replacement.as_deref().unwrap_or("supported"), ""),
            "changes-behavior" => ("none", "**!** "),
            _ => ("none", ""),
        };
        let (directives, remark) = (self.directives.join("`, `"), &self.remark);
        format!("| `{directives}` | {replacement} | {mark}{remark} |\n")
    }
}

impl DefaultRow {
    fn to_markdown(&self) -> String {
        let value = match &self.value {
            Value::Time(time) => format!("`{time}`"),
            Value::Number(number) => format!("`{number}`"),
            Value::Text(text) => text.clone(),
        };
        format!(
            "| {} | `{}` | {value} | {} | {} | {} |\n",
            self.program, self.directive, self.versions, self.key, self.key_default
        )
    }
}

fn tables() -> String {
    let mut file: toml::Table = include_str!("../directives.toml").parse().unwrap();
    let mut text = "\n| program | directive | default | manual | `lb` | default of `lb` |\n\
                    |---|---|---|---|---|---|\n"
        .to_owned();
    let defaults: Vec<DefaultRow> = file.remove("defaults").unwrap().try_into().unwrap();
    text.extend(defaults.iter().map(DefaultRow::to_markdown));
    for (name, heading) in TABLES {
        text += &format!("\n## {heading}\n\n| directive | `lb` | notes |\n|---|---|---|\n");
        let rows: Vec<Row> = file.remove(name).unwrap().try_into().unwrap();
        text.extend(rows.iter().map(Row::to_markdown));
    }
    assert!(file.is_empty(), "tables without a heading: {file}");
    text
}

#[test]
fn the_manual_lists_all_directives() {
    let written = fs::read_to_string(PAGE).unwrap();
    let (introduction, _) = written.split_once(MARKER).expect(MARKER);
    let page = format!("{introduction}{MARKER}{}", tables());
    if std::env::var_os("WRITE").is_some() {
        return fs::write(PAGE, page).unwrap();
    }
    assert!(
        written == page,
        "{PAGE} differs from directives.toml; change that file, and run: \
         WRITE=1 cargo test -p lb-import --test page"
    );
}
