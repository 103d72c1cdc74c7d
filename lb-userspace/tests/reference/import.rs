//! Describes the directives and defaults of `lb import`, from `directives.toml`.

use serde::Deserialize;

use crate::markdown::{code, code_list, table};
use crate::read;

/// The tables of `directives.toml` with their headings.
const TABLES: [(&str, &str); 7] = [
    ("haproxy_sections", "HAProxy: sections"),
    ("haproxy_global", "HAProxy: `global`"),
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
    in_http_mode: Option<String>,
    with_tls: Option<String>,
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
    fn cells(self) -> [String; 3] {
        let (replacement, mark) = match self.effect.as_str() {
            "converted" => (self.replacement.as_deref().unwrap_or("supported"), ""),
            "minor" | "changes-behavior" => ("none", "**!** "),
            "invalid" => ("none", "**invalid**: "),
            _ => ("none", ""),
        };
        let mut notes = match self.remark.as_str() {
            "" => "converted directly".to_owned(),
            remark => format!("{mark}{remark}"),
        };
        for (case, warning) in [
            ("In the mode `http`", self.in_http_mode),
            ("With `tls`", self.with_tls),
        ] {
            notes.extend(warning.map(|warning| format!(". {case}: **!** {warning}")));
        }
        [code_list(&self.directives), replacement.to_owned(), notes]
    }
}

impl DefaultRow {
    fn cells(self) -> [String; 6] {
        let value = match self.value {
            Value::Time(time) => code(time),
            Value::Number(number) => code(number),
            Value::Text(text) => text,
        };
        [
            self.program,
            code(self.directive),
            value,
            self.versions,
            self.key,
            self.key_default,
        ]
    }
}

fn file() -> toml::Table {
    read("lb-userspace/import/directives.toml").parse().unwrap()
}

/// Returns the table of the other programs' defaults.
pub fn defaults() -> String {
    let rows: Vec<DefaultRow> = file().remove("defaults").unwrap().try_into().unwrap();
    let headings = [
        "program",
        "directive",
        "default",
        "manual",
        "`lb`",
        "default of `lb`",
    ];
    table(headings, rows.into_iter().map(DefaultRow::cells))
}

/// Returns a section for each table of directives.
pub fn directives() -> String {
    let mut file = file();
    file.remove("defaults");
    let sections = TABLES.map(|(name, heading)| {
        let rows: Vec<Row> = file.remove(name).unwrap().try_into().unwrap();
        let table = table(
            ["directive", "`lb`", "notes"],
            rows.into_iter().map(Row::cells),
        );
        format!("## {heading}\n{table}")
    });
    assert!(file.is_empty(), "tables without a heading: {file}");
    sections.join("\n")
}
