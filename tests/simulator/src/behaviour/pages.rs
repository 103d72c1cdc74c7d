//! Writes the table of behaviour into its pages.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::stopwatch::{Delay, Delays};
use super::{Row, SETUPS, rows};

const START: &str = "<!-- simulated: behaviour -->\n";
const END: &str = "<!-- end -->";

/// The columns of the manual's short form.
const MAIN_EVENTS: [&str; 5] = [
    "switchover",
    "leader crashes",
    "leader loses power",
    "replica loses power",
    "replica lags",
];

/// A page with a generated part.
pub struct Page {
    /// Its file.
    pub path: PathBuf,
    /// The text in the file.
    pub written: String,
    /// The text with the results of this build.
    pub current: String,
}

/// Simulates all events, and returns the pages with the whole table and with its short form.
///
/// # Errors
/// A page cannot be read, or lacks its markers.
pub fn pages() -> io::Result<[Page; 2]> {
    let rows = rows();
    Ok([
        Page::read("behaviour.md", &whole_table(&rows))?,
        Page::read("../../docs/guides/failover.md", &short_form(&rows))?,
    ])
}

impl Page {
    fn read(name: &str, part: &str) -> io::Result<Self> {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
        let written = fs::read_to_string(&path)?;
        let no_marker = || io::Error::other(format!("{name} needs {START:?} and {END:?}"));
        let (before, rest) = written.split_once(START).ok_or_else(no_marker)?;
        let (_, after) = rest.split_once(END).ok_or_else(no_marker)?;
        let current = format!("{before}{START}{part}{END}{after}");
        Ok(Self {
            path,
            written,
            current,
        })
    }

    /// Returns the lines that differ, as `diff` shows them.
    pub fn changes(&self) -> String {
        let lines = self.written.lines().zip(self.current.lines());
        let changed = lines.filter(|(old, new)| old != new);
        changed
            .map(|(old, new)| format!("- {old}\n+ {new}\n"))
            .collect()
    }
}

fn whole_table(rows: &[Row]) -> String {
    let mut text = header(&["system", "event", "clients", "new", "idle", "working"]);
    for row in rows {
        text += &line(&[
            row.setup,
            row.event,
            row.times.service.noun(),
            &row.new_cell(),
            &row.idle_cell(),
            &row.open_cell(|delays| delays.working),
        ]);
    }
    text
}

fn short_form(rows: &[Row]) -> String {
    format!(
        "Seconds until **new connections** get the right server:\n\n{}\n\
         Seconds until an **idle connection** leaves the server:\n\n{}",
        short_table(rows, Row::new_cell),
        short_table(rows, Row::idle_cell),
    )
}

fn short_table(rows: &[Row], cell: fn(&Row) -> String) -> String {
    let mut text = header(&[&["system"][..], &MAIN_EVENTS].concat());
    for (setup, ..) in SETUPS {
        let cells = MAIN_EVENTS.map(|event| {
            let row = rows
                .iter()
                .find(|row| (row.setup, row.event) == (setup, event));
            row.map_or("-".to_owned(), cell)
        });
        text += &line(&[setup, &cells.join(" | ")]);
    }
    text
}

fn header(titles: &[&str]) -> String {
    line(titles) + &"|---".repeat(titles.len()) + "|\n"
}

fn line(cells: &[&str]) -> String {
    format!("| {} |\n", cells.join(" | "))
}

impl Row {
    fn new_cell(&self) -> String {
        cell(self.times.lb.new, self.times.plain.new)
    }

    fn idle_cell(&self) -> String {
        self.open_cell(|delays| delays.idle)
    }

    fn open_cell(&self, delay: fn(Delays) -> Delay) -> String {
        match self.times.has_connections {
            true => cell(delay(self.times.lb), delay(self.times.plain)),
            false => "-".to_owned(),
        }
    }
}

/// Returns for example `0.3 (7.5)`. A delay that needs a reason in the manual is bold.
fn cell(own: Delay, plain: Delay) -> String {
    let needs_reason = own.is_none() || plain.is_some() && own > plain;
    let [own, plain] = [own, plain].map(|delay| match delay {
        Some(time) => format!("{:.1}", time.as_secs_f64()),
        None => "never".to_owned(),
    });
    match needs_reason {
        true => format!("**{own}** ({plain})"),
        false => format!("{own} ({plain})"),
    }
}
