//! Formats tables, numbers and durations.
//!
//! The output is the same on a terminal, in a pipe and in a file, except for colors. Numbers and
//! durations contain no spaces, so that tools such as `awk` can split the columns. Text with spaces
//! is in the last column, except for the optional columns WAITING, WEIGHT and AGENT of `lb status`.

use std::io::{self, Write};

use chrono::{Local, TimeZone as _};
use comfy_table::{Cell, CellAlignment, ContentArrangement, presets};
use lb_api::printable;

use super::color::{Severity, has_colors};

/// A table with a header and one row for each `T`. Columns are added one after the other.
pub(super) struct Table<'a, T> {
    header: Vec<Cell>,
    rows: Vec<(&'a T, Vec<Cell>)>,
}

impl<'a, T> Table<'a, T> {
    /// Creates a table without columns.
    pub(super) fn new(items: impl IntoIterator<Item = &'a T>) -> Self {
        let rows = items.into_iter().map(|item| (item, Vec::new()));
        Self {
            header: Vec::new(),
            rows: rows.collect(),
        }
    }

    /// Adds a left-aligned column.
    pub(super) fn left(self, title: &str, text: impl Fn(&T) -> String) -> Self {
        self.column(title, CellAlignment::Left, |item| create_cell(&text(item)))
    }

    /// Adds a right-aligned column.
    pub(super) fn right(self, title: &str, text: impl Fn(&T) -> String) -> Self {
        self.column(title, CellAlignment::Right, |item| create_cell(&text(item)))
    }

    /// Adds a left-aligned column with states, in their colors.
    pub(super) fn state(self, title: &str, text: impl Fn(&T) -> String) -> Self {
        self.colored(title, |item| {
            let text = text(item);
            let severity = Severity::for_state(&text);
            (text, severity)
        })
    }

    /// Adds a left-aligned column in which each cell has the color of its severity.
    pub(super) fn colored(
        self,
        title: &str,
        cell: impl Fn(&T) -> (String, Option<Severity>),
    ) -> Self {
        self.column(title, CellAlignment::Left, |item| {
            let (text, severity) = cell(item);
            match severity {
                Some(severity) => create_cell(&text).fg(severity.color()),
                None => create_cell(&text),
            }
        })
    }

    fn column(mut self, title: &str, align: CellAlignment, cell: impl Fn(&T) -> Cell) -> Self {
        self.header.push(Cell::new(title).set_alignment(align));
        for (item, cells) in &mut self.rows {
            cells.push(cell(item).set_alignment(align));
        }
        self
    }

    /// Prints the table, or nothing if it has no rows.
    pub(super) fn print(self, out: &mut dyn Write) -> io::Result<()> {
        if self.rows.is_empty() {
            return Ok(());
        }
        let mut table = comfy_table::Table::new();
        table
            .load_style(presets::NOTHING)
            .set_content_arrangement(ContentArrangement::Disabled)
            .set_header(self.header)
            .add_rows(self.rows.into_iter().map(|(_, cells)| cells));
        for column in table.column_iter_mut() {
            column.set_padding((0, 2));
        }
        match has_colors() {
            true => table.enforce_styling(),
            false => table.force_no_tty(),
        };
        for line in table.lines() {
            writeln!(out, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

/// Creates a cell without control characters, because some cells contain text from servers.
fn create_cell(text: &str) -> Cell {
    Cell::new(printable(text))
}

/// Formats a time in the local time zone, for example `2026-12-18 06:39:35.340+01:00`.
pub(super) fn local_time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok();
    let time = time.and_then(|ms| Local.timestamp_millis_opt(ms).single());
    let shown = time.map(|time| time.format("%Y-%m-%d %H:%M:%S%.3f%:z").to_string());
    shown.unwrap_or_else(|| format!("{unix_ms} ms"))
}

/// Formats a counter: exact up to five digits, then rounded down, for example `123.4k`.
pub(super) fn quantity(number: u64) -> String {
    const UNITS: [(u64, &str); 6] = [
        (1_000_000_000_000_000_000, "E"),
        (1_000_000_000_000_000, "P"),
        (1_000_000_000_000, "T"),
        (1_000_000_000, "G"),
        (1_000_000, "M"),
        (1_000, "k"),
    ];
    if number < 100_000 {
        return number.to_string();
    }
    let unit = UNITS.iter().find(|(size, _)| number >= *size);
    let (size, unit) = unit.copied().unwrap_or((1, ""));
    format!("{}.{}{unit}", number / size, number % size * 10 / size)
}

/// Formats a rate, for example `0.5`, `25` or `140.0k`.
pub(super) fn per_second(rate: f64) -> String {
    match rate > 0.0 && rate < 9.95 && rate.fract() != 0.0 {
        true => format!("{rate:.1}"),
        false => quantity(rate.round() as u64),
    }
}

/// Formats a duration with its two largest units, for example `230ms`, `5s`, `2m05s` or `4d02h`.
pub(super) fn duration(ms: u64) -> String {
    let seconds = ms / 1000;
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86_400);
    match (days, hours, minutes) {
        (0, 0, 0) if ms < 1000 => format!("{ms}ms"),
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, _) => format!("{minutes}m{:02}s", seconds % 60),
        (0, _, _) => format!("{hours}h{:02}m", minutes % 60),
        _ => format!("{days}d{:02}h", hours % 24),
    }
}

/// Formats an optional value. `None` is `-`.
pub(super) fn or_dash<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Breaks a message between words, so that it fits the terminal. Scripts get one line.
pub(super) fn wrap_for_terminal(text: &str) -> String {
    let is_terminal = io::IsTerminal::is_terminal(&io::stdout());
    match crossterm::terminal::size()
        .ok()
        .filter(|size| is_terminal && size.0 > 0)
    {
        Some((columns, _)) => wrap(text, usize::from(columns).min(120)),
        None => text.to_owned(),
    }
}

fn wrap(text: &str, width: usize) -> String {
    let (mut wrapped, mut column) = (String::new(), 0);
    for word in text.split(' ') {
        let length = word.chars().count();
        let (gap, start) = match column {
            0 => ("", 0),
            _ if column + 1 + length > width => ("\n  ", 2),
            _ => (" ", column + 1),
        };
        wrapped.extend([gap, word]);
        column = start + length;
    }
    wrapped
}

#[test]
fn a_wrapped_message_has_indented_lines_of_whole_words() {
    assert_eq!(
        wrap("problem: one two three", 12),
        "problem: one\n  two three"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_with_more_than_five_digits_get_a_unit() {
        let cases = [
            (0, "0"),
            (99_999, "99999"),
            (100_000, "100.0k"),
            (999_999, "999.9k"),
            (1_000_000, "1.0M"),
            (1_299_999_999, "1.2G"),
            (u64::MAX, "18.4E"),
        ];
        for (number, text) in cases {
            assert_eq!(quantity(number), text);
        }
    }

    #[test]
    fn durations_show_their_two_greatest_units() {
        let cases = [
            (0, "0ms"),
            (999, "999ms"),
            (1000, "1s"),
            (59_999, "59s"),
            (125_000, "2m05s"),
            (3_600_000, "1h00m"),
            (12_000_000, "3h20m"),
            (90_000_000, "1d01h"),
        ];
        for (ms, text) in cases {
            assert_eq!(duration(ms), text);
        }
    }

    #[test]
    fn a_table_has_no_trailing_blanks_and_no_escape_codes() {
        let rows = [("a", 5, ""), ("longer", 12_345_678, "\u{1b}[31m")];
        let table = Table::new(&rows)
            .left("NAME", |(name, ..)| (*name).to_owned())
            .right("COUNT", |(_, count, _)| count.to_string())
            .left("", |(.., text)| (*text).to_owned());
        let mut out = Vec::new();
        table.print(&mut out).unwrap();
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "NAME       COUNT\n\
             a              5\n\
             longer  12345678  ?[31m\n"
        );
    }
}
