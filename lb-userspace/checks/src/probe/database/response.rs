//! Converts the results of queries to JSON, on which conditions and pointers work.

use serde_json::{Map, Value as Json};

/// Values by their names.
pub type Fields = Map<String, Json>;

/// The result of one query.
#[derive(Debug, PartialEq, Eq)]
pub enum QueryResult {
    /// The rows of an SQL query.
    Rows(Vec<Fields>),
    /// The answer to a command.
    Fields(Fields),
}

/// The results of all queries.
#[derive(Debug, Default)]
pub struct Response {
    pub results: Vec<QueryResult>,
    /// Problems that do not make the check fail.
    pub warnings: Vec<String>,
    /// How the last new login has failed, although the open connection works.
    pub new_login: Option<lb_engine::Outcome>,
    /// The source port of the connection.
    pub port: u16,
}

impl Response {
    /// Returns the rows of all SQL queries.
    pub fn rows(&self) -> impl Iterator<Item = &Fields> {
        self.results.iter().flat_map(|result| match result {
            QueryResult::Rows(rows) => &rows[..],
            QueryResult::Fields(_) => &[],
        })
    }

    /// Returns the answers to commands that are texts.
    pub fn replies(&self) -> impl Iterator<Item = &str> {
        self.results.iter().filter_map(|result| match result {
            QueryResult::Fields(fields) => fields.get("reply")?.as_str(),
            QueryResult::Rows(_) => None,
        })
    }

    /// Returns one object with the columns of each query's first row. The rows of MySQL's `SHOW
    /// STATUS` and `SHOW VARIABLES` each give one value.
    pub fn to_object(&self) -> Json {
        let mut object = Fields::new();
        for result in &self.results {
            match result {
                QueryResult::Fields(fields) => object.extend(fields.clone()),
                QueryResult::Rows(rows) if rows.first().and_then(variable).is_some() => {
                    object.extend(rows.iter().filter_map(variable));
                }
                QueryResult::Rows(rows) => object.extend(rows.first().cloned().unwrap_or_default()),
            }
        }
        object.into()
    }

    /// Returns the same object, with all rows of all queries in the array `members`.
    pub fn to_list(&self) -> Json {
        let mut object = self.to_object();
        if object.get("members").is_none() {
            object["members"] = self.rows().cloned().map(Json::Object).collect();
        }
        object
    }
}

fn variable(row: &Fields) -> Option<(String, Json)> {
    let name = row.get("Variable_name")?.as_str()?;
    Some((name.to_owned(), row.get("Value")?.clone()))
}

/// Converts a value in the text format of SQL. `None` is NULL.
pub fn text_value(bytes: Option<&[u8]>) -> Json {
    bytes.map_or(Json::Null, |bytes| String::from_utf8_lossy(bytes).into())
}
