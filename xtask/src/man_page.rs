//! Converts a page of the manual to a man page. Only supports the Markdown that the manual uses.
//!
//! A table becomes a list with the first column as tags, because long texts in several columns do
//! not fit a terminal.

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Returns the man page `name` in section 5. `summary` completes the sentence "NAME is the …".
pub fn convert(markdown: &str, name: &str, summary: &str) -> String {
    let title = name.to_uppercase();
    let mut page = format!(
        ".TH {title} 5 \"\" \"lb {VERSION}\"\n.SH NAME\n{name} \\- {summary}\n.SH DESCRIPTION\n"
    );
    let mut is_code = false;
    let mut headings: Vec<&str> = Vec::new();
    for line in markdown.lines() {
        let cells = table_cells(line);
        if cells.is_none() {
            headings.clear();
        }
        page += &match (line, cells) {
            _ if line.starts_with("```") => {
                is_code = !is_code;
                let macros = if is_code {
                    ".PP\n.RS 4\n.nf"
                } else {
                    ".fi\n.RE"
                };
                macros.to_owned()
            }
            _ if is_code => text_line(escape(line)),
            _ if line.starts_with("<!--") => continue,
            ("", _) => ".PP".to_owned(),
            (_, Some(cells)) if headings.is_empty() => {
                headings = cells;
                continue;
            }
            _ if line.starts_with("|---") => continue,
            (_, Some(cells)) => table_row(&headings, &cells),
            _ => match line.split_once(' ') {
                Some(("#", _)) => continue,
                Some(("##", heading)) => format!(".SH {}", format_inline(heading)),
                Some(("###", heading)) => format!(".SS {}", format_inline(heading)),
                Some(("-", item)) => format!(".IP \\(bu 2\n{}", text_line(format_inline(item))),
                _ => text_line(format_inline(line.trim_start())),
            },
        };
        page.push('\n');
    }
    page
}

/// Returns the cells of a row, or `None` if the line is not part of a table.
fn table_cells(line: &str) -> Option<Vec<&str>> {
    let row = line.strip_prefix('|')?.strip_suffix('|')?;
    Some(row.split('|').map(str::trim).collect())
}

/// Formats a row. The description comes first, and the other values follow with their headings.
fn table_row(headings: &[&str], cells: &[&str]) -> String {
    let mut cells = headings.iter().copied().zip(cells.iter().copied());
    let (name, value) = cells.next().unwrap_or_default();
    // If a table lists the values of a configuration key, its first heading is that key, and the
    // tag becomes `key = value`.
    let tag = match name.starts_with('`') {
        true => format!("{name} = {value}"),
        false => value.to_owned(),
    };
    let has_one_value = headings.len() == 2;
    let is_description = |(heading, _): &(&str, &str)| has_one_value || *heading == "description";
    let (descriptions, values): (Vec<_>, Vec<_>) = cells.partition(is_description);
    let descriptions = descriptions
        .iter()
        .map(|(_, text)| text_line(format_inline(text)));
    let values = values.iter().filter(|(_, value)| !value.is_empty());
    let values = values.map(|(heading, value)| format!("{heading}: {}", format_inline(value)));
    let lines: Vec<String> = descriptions.chain(values).collect();
    format!(
        ".TP\n{}\n{}",
        text_line(format_inline(&tag)),
        lines.join("\n.br\n")
    )
}

/// Formats code, bold text and links. Only the text of a link is used.
fn format_inline(text: &str) -> String {
    let mut formatted = String::new();
    let mut rest = text;
    while let Some(character) = rest.chars().next() {
        let enclosed = |start: &str, end: &str| rest.strip_prefix(start)?.split_once(end);
        let link = enclosed("[", "](").and_then(|(text, target)| {
            let (_, after) = target.split_once(')')?;
            Some((text, after))
        });
        (formatted, rest) = if let Some((code, after)) = enclosed("`", "`") {
            (formatted + "\\fB" + &escape(code) + "\\fR", after)
        } else if let Some((bold, after)) = enclosed("**", "**") {
            (formatted + "\\fB" + &format_inline(bold) + "\\fR", after)
        } else if let Some((text, after)) = link {
            (formatted + &format_inline(text), after)
        } else {
            let (first, after) = rest.split_at(character.len_utf8());
            (formatted + &escape(first), after)
        };
    }
    formatted
}

fn escape(text: &str) -> String {
    text.replace('\\', "\\e").replace('-', "\\-")
}

/// Escapes a line that roff would otherwise read as a macro call.
fn text_line(line: String) -> String {
    match line.starts_with(['.', '\'']) {
        true => format!("\\&{line}"),
        false => line,
    }
}

#[cfg(test)]
mod tests {
    use super::convert;

    #[test]
    fn all_elements_of_the_manual_are_converted() {
        let markdown = "\
# Title

## `[limits]`: sizes
<!-- generated: keys limits -->
| key | default | description |
|---|---|---|
| `half_open` | 16 | [open](../guides/limits.md) connections |

| `hook` | use for |
|---|---|
| `\"tc\"` | veth |

- **Times** need a unit:
  `\"1s\"`.

```toml
.a = \"\\n\"
```
";
        let page = convert(markdown, "lb.toml", "configuration of lb");
        let (head, text) = page.split_once(".SH DESCRIPTION\n").unwrap();
        assert!(head.starts_with(".TH LB.TOML 5 "), "{head}");
        assert!(head.ends_with(".SH NAME\nlb.toml \\- configuration of lb\n"));
        let expected = "\
.PP
.SH \\fB[limits]\\fR: sizes
.TP
\\fBhalf_open\\fR
open connections
.br
default: 16
.PP
.TP
\\fBhook\\fR = \\fB\"tc\"\\fR
veth
.PP
.IP \\(bu 2
\\fBTimes\\fR need a unit:
\\fB\"1s\"\\fR.
.PP
.PP
.RS 4
.nf
\\&.a = \"\\en\"
.fi
.RE
";
        assert_eq!(text, expected);
    }
}
