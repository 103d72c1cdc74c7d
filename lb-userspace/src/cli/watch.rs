//! `--watch`: repeats the output. On a terminal, it is updated in place.

use std::io::{self, Write};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crossterm::QueueableCommand as _;
use crossterm::cursor::MoveTo;
use crossterm::terminal::{self, Clear, ClearType, DisableLineWrap, EnableLineWrap};

use super::Failure;
use super::color::is_interactive;
use super::table::local_time;

/// The height of the screen if it is unknown.
const DEFAULT_HEIGHT: u16 = 24;

/// The option `--watch`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Watch {
    /// Repeat the output every INTERVAL, by default 2s, until Ctrl-C
    #[arg(
        long = "watch",
        value_name = "INTERVAL",
        value_parser = parse_interval,
        num_args = 0..=1,
        default_missing_value = "2s"
    )]
    interval: Option<Duration>,
}

/// Parses a duration. Without a unit, it is in seconds.
fn parse_interval(text: &str) -> Result<Duration, String> {
    let seconds = || {
        text.parse()
            .ok()
            .and_then(|s| Duration::try_from_secs_f64(s).ok())
    };
    let parsed = humantime::parse_duration(text).ok().or_else(seconds);
    parsed
        .filter(|interval| {
            (Duration::from_millis(100)..=Duration::from_secs(86_400)).contains(interval)
        })
        .ok_or_else(|| "write 100ms to 1day, for example 500ms, 2s or 1m".to_owned())
}

impl Watch {
    /// Prints the output of `show` once or repeatedly. With `plain`, the output is for programs, so
    /// nothing is added to it.
    pub(super) fn run(
        self,
        plain: bool,
        out: &mut dyn Write,
        mut show: impl FnMut(&mut dyn Write) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let Some(interval) = self.interval else {
            show(out)?;
            return Ok(out.flush()?);
        };
        let in_place = is_interactive() && !plain;
        if in_place {
            out.queue(Clear(ClearType::All))?;
        }
        let mut has_answered = false;
        loop {
            let mut output = Vec::new();
            match show(&mut output) {
                Ok(()) => has_answered = true,
                Err(failure) if !has_answered || plain => return Err(failure),
                // The agent may come back.
                Err(failure) => writeln!(output, "{}", failure.message())?,
            }
            let now = SystemTime::now().duration_since(UNIX_EPOCH);
            let now = local_time(now.map_or(0, |now| now.as_millis() as u64));
            match (plain, in_place) {
                (true, _) => out.write_all(&output)?,
                (false, true) => {
                    let height = terminal::size().map_or(DEFAULT_HEIGHT, |(_, height)| height);
                    let interval_text = humantime::format_duration(interval);
                    let head = format!("{now}, every {interval_text}, Ctrl-C to stop");
                    draw(out, &head, &output, height.into())?;
                }
                (false, false) => {
                    writeln!(out, "{now}")?;
                    out.write_all(&output)?;
                    writeln!(out)?;
                }
            }
            out.flush()?;
            thread::sleep(interval);
        }
    }
}

/// Draws over the previous output, limited to the height of the screen.
fn draw(out: &mut dyn Write, head: &str, output: &[u8], height: usize) -> io::Result<()> {
    let text = String::from_utf8_lossy(output);
    let mut lines: Vec<&str> = [head, ""].into_iter().chain(text.lines()).collect();
    // The last line of the screen stays empty, so that the terminal does not scroll.
    let lines_max = height.saturating_sub(1).max(1);
    let more = format!(
        "... {} more lines",
        lines.len().saturating_sub(lines_max) + 1
    );
    if lines.len() > lines_max {
        lines.truncate(lines_max - 1);
        lines.push(&more);
    }
    out.queue(MoveTo(0, 0))?.queue(DisableLineWrap)?;
    for line in lines {
        write!(out, "{line}{}\r\n", Clear(ClearType::UntilNewLine))?;
    }
    out.queue(Clear(ClearType::FromCursorDown))?
        .queue(EnableLineWrap)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_without_a_unit_is_in_seconds() {
        let ms = Duration::from_millis;
        for (text, expected) in [("500ms", 500), ("2", 2000), ("0.5", 500), ("1m", 60_000)] {
            assert_eq!(parse_interval(text), Ok(ms(expected)), "{text}");
        }
        for wrong in ["0", "-1", "1ms", "soon", "2days", "inf", "NaN"] {
            assert!(parse_interval(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn long_output_is_truncated_to_the_screen() {
        let mut out = Vec::new();
        draw(&mut out, "head", b"1\n2\n3\n4\n5\n", 6).unwrap();
        let drawn = String::from_utf8(out).unwrap();
        let lines = drawn.matches("\r\n").count();
        assert_eq!(lines, 5, "{drawn:?}");
        assert!(drawn.contains("2\u{1b}[K\r\n... 3 more lines"), "{drawn:?}");
    }
}
