//! Writes Markdown.

use std::fmt::Display;

use regex::Regex;

/// Returns a table. The first and the last cell of a row must not be empty.
pub fn table<const N: usize>(
    headings: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut table = format!("| {} |\n{}|\n", headings.join(" | "), "|---".repeat(N));
    for row in rows {
        assert!(!row[0].is_empty() && !row[N - 1].is_empty(), "{row:?}");
        for cell in row {
            table += &match cell.as_str() {
                "" => "| ".to_owned(),
                cell => format!("| {} ", cell.replace('|', "\\|")),
            };
        }
        table += "|\n";
    }
    table
}

/// Returns `text` as code, or nothing if it is empty.
pub fn code(text: impl Display) -> String {
    match text.to_string().as_str() {
        "" => String::new(),
        text => format!("`{text}`"),
    }
}

/// Returns the names as code, separated by commas.
pub fn code_list(names: impl IntoIterator<Item = impl Display>) -> String {
    names.into_iter().map(code).collect::<Vec<_>>().join(", ")
}

/// Returns the words in quotes, as in TOML and JSON.
pub fn word_list(words: &[String]) -> String {
    code_list(words.iter().map(|word| format!("{word:?}")))
}

/// Returns the anchor of a heading.
pub fn anchor(heading: &str) -> String {
    let anchor = heading.to_lowercase().replace(' ', "-");
    anchor.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "")
}

/// Replaces each link by its text, also the short links of doc comments.
pub fn without_links(text: &str) -> String {
    thread_local! {
        static LINK: Regex = Regex::new(r"\[(`[^`]+`|[^\[\]]+)\]\([^)]*\)|\[(`[^`]+`)\]").unwrap();
    }
    LINK.with(|link| link.replace_all(text, "$1$2").into_owned())
}
