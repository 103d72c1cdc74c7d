//! Asks the parser of `lb.toml` what it accepts. The parser is written by hand, so that it can report
//! all errors with their fixes, and has no types from which a schema could be derived. But its
//! error messages list the known keys, words and ranges.

use lb_config::{Config, Problem};
use toml::{Table, Value};

/// A word that is not similar to any known key or value. The error message therefore lists all
/// known words instead of suggesting one.
const UNKNOWN: &str = "xyzzyxyzzy";

const BASE: &str = r#"
pool.p.server.address = "10.0.0.1:80"
service.s = { listen = "10.0.0.100:80", pool = "p", route = "any" }
"#;

/// One table of a small configuration file.
pub struct Place {
    file: Table,
    path: Vec<String>,
}

impl Place {
    /// Selects the table `at`, such as `pool.p.check`, in a file that also has the keys of `with`.
    pub fn new(at: &str, with: &str) -> Self {
        let mut file = BASE.parse().unwrap();
        merge(&mut file, with.parse().expect(with));
        let path = at.split_terminator('.').map(str::to_owned).collect();
        Self { file, path }
    }

    /// Parses the file with this value of `key`, or without the key.
    pub fn parse(&self, key: &str, value: Option<Value>) -> Result<Config, Vec<Problem>> {
        let mut file = self.file.clone();
        let table = self.path.iter().fold(&mut file, |table, name| {
            let inner = table.entry(name).or_insert(Table::new().into());
            inner.as_table_mut().unwrap()
        });
        table.remove(key);
        table.extend(value.map(|value| (key.to_owned(), value)));
        Config::parse(&file.to_string())
    }

    /// Returns the error messages for this value of `key`, one in each line.
    pub fn errors(&self, key: &str, value: impl Into<Value>) -> String {
        let problems = self.parse(key, Some(value.into())).err();
        let messages = problems.iter().flatten().map(|problem| &problem.message);
        messages.map(|message| format!("{message}\n")).collect()
    }

    /// Returns the keys of the table.
    pub fn keys(&self) -> Vec<String> {
        self.list(UNKNOWN, 0.into(), "; known: ", ", ")
    }

    /// Returns the words that `key` accepts.
    pub fn words(&self, key: &str) -> Vec<String> {
        self.list(key, UNKNOWN.into(), "; known: ", ", ")
    }

    /// Returns the lowest and the highest value of `key`, for which `outside` is out of range.
    pub fn range(&self, key: &str, outside: impl Into<Value>) -> [String; 2] {
        let range = self.list(key, outside.into(), "out of range; write ", " to ");
        range.try_into().unwrap()
    }

    /// Returns the list that follows `start` in the error message for this value.
    fn list(&self, key: &str, value: Value, start: &str, separator: &str) -> Vec<String> {
        let errors = self.errors(key, value);
        let found = errors.lines().find_map(|line| line.split_once(start));
        let (_, list) = found.unwrap_or_else(|| panic!("{key}: no {start:?} in: {errors}"));
        let items = list.split(separator);
        items
            .map(|item| item.trim_matches('"').to_owned())
            .collect()
    }
}

fn merge(table: &mut Table, other: Table) {
    for (key, value) in other {
        match (table.get_mut(&key), value) {
            (Some(Value::Table(inner)), Value::Table(other)) => merge(inner, other),
            (_, value) => _ = table.insert(key, value),
        }
    }
}
