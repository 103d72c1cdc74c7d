//! Draws the timeline of a scenario. Each balancer has a band with one line for each round. The
//! line is drawn where writes were acknowledged.

use std::path::Path;
use std::time::Instant;

use anyhow::{Result, anyhow};
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::breakdown::millis;
use super::decision::TargetChange;
use super::round::RoundResult;
use crate::failover::harness::Way;

/// Width of the figure in pixels.
const WIDTH: i32 = 1100;
/// Width of the names on the left.
const NAMES_WIDTH: i32 = 130;
const RIGHT_MARGIN: i32 = 20;
const TITLE_HEIGHT: i32 = 60;
/// Distance between two rounds.
const LINE_PITCH: i32 = 7;
/// Distance between two bands.
const BAND_GAP: i32 = 22;
const AXIS_HEIGHT: i32 = 40;
/// Number of milliseconds that are shown before the fault.
const BEFORE_MS: f64 = 200.0;
/// Maximum number of milliseconds that are shown after the fault.
const AFTER_MAX_MS: f64 = 12_000.0;
/// Acknowledgements that are at most this many milliseconds apart are drawn as one line.
const MERGE_GAP_MS: f64 = 60.0;

pub(super) const ACKNOWLEDGED: RGBColor = RGBColor(0x4a, 0x7f, 0xb5);
pub(super) const FAILED: RGBColor = RGBColor(0xc8, 0x4a, 0x3c);

/// One round of one balancer, in milliseconds since the fault.
#[derive(Debug, Clone, PartialEq)]
pub struct Line {
    way: Way,
    acknowledged: Vec<(f64, f64)>,
    failed: Vec<f64>,
    elected: f64,
    /// When the balancer started to send writes to the new leader.
    chosen: Option<f64>,
}

impl Line {
    /// Selects the parts of a round that are drawn.
    pub fn of(result: &RoundResult) -> Self {
        let since = |at: Instant| millis(result.fault_time, at);
        let outcomes = |is_ok: bool| {
            let attempts = result.attempts.iter();
            let matching = attempts.filter(move |attempt| attempt.outcome.is_ok() == is_ok);
            matching.map(|attempt| since(attempt.ended))
        };
        let new = TargetChange::Added(result.elected.1);
        let mut decisions = result.decisions.iter();
        let chosen = decisions.find(|decision| decision.change == new);
        Self {
            way: result.way,
            acknowledged: merge_into_intervals(outcomes(true)),
            failed: outcomes(false).collect(),
            elected: since(result.elected.0),
            chosen: chosen.map(|decision| since(decision.applied)),
        }
    }

    /// Returns the time at which writes worked again.
    fn end(&self) -> f64 {
        let last_failure = self.failed.iter().copied().fold(0.0, f64::max);
        let resumed = self.acknowledged.iter().map(|(from, _)| *from);
        resumed.fold(last_failure, f64::max)
    }
}

/// Combines times that are close together into intervals.
fn merge_into_intervals(moments: impl Iterator<Item = f64>) -> Vec<(f64, f64)> {
    let mut intervals: Vec<(f64, f64)> = Vec::new();
    for at in moments {
        match intervals.last_mut() {
            Some((_, until)) if at - *until <= MERGE_GAP_MS => *until = at,
            _ => intervals.push((at, at)),
        }
    }
    intervals
}

/// Draws all rounds.
pub fn draw(path: &Path, title: &str, lines: &[Line]) -> Result<()> {
    let mut bands: Vec<(Way, Vec<&Line>)> = Vec::new();
    for line in lines {
        match bands.iter_mut().find(|(way, _)| *way == line.way) {
            Some((_, band)) => band.push(line),
            None => bands.push((line.way, vec![line])),
        }
    }
    let bands_height: i32 = bands
        .iter()
        .map(|(_, band)| LINE_PITCH * band.len() as i32 + BAND_GAP)
        .sum();
    let size = (
        WIDTH as u32,
        u32::try_from(TITLE_HEIGHT + bands_height + AXIS_HEIGHT)?,
    );
    let after = lines.iter().map(Line::end).fold(500.0, f64::max);
    let scale = Scale {
        after: (after * 1.1).min(AFTER_MAX_MS),
    };
    let area = SVGBackend::new(path, size).into_drawing_area();
    let drawn = paint(&area, title, &bands, scale).and_then(|()| area.present());
    drawn.map_err(|error| anyhow!("cannot draw {}: {error}", path.display()))
}

/// Converts milliseconds to pixels.
#[derive(Clone, Copy)]
struct Scale {
    after: f64,
}

impl Scale {
    fn x(self, ms: f64) -> i32 {
        let plot_width = f64::from(WIDTH - NAMES_WIDTH - RIGHT_MARGIN);
        let fraction = (ms.clamp(-BEFORE_MS, self.after) + BEFORE_MS) / (BEFORE_MS + self.after);
        NAMES_WIDTH + (fraction * plot_width) as i32
    }

    fn shows(self, ms: f64) -> bool {
        (-BEFORE_MS..=self.after).contains(&ms)
    }
}

pub(super) type Area<'a> = DrawingArea<SVGBackend<'a>, plotters::coord::Shift>;
pub(super) type DrawResult = Result<(), DrawingAreaErrorKind<std::io::Error>>;

fn paint(area: &Area<'_>, title: &str, bands: &[(Way, Vec<&Line>)], scale: Scale) -> DrawResult {
    area.fill(&WHITE)?;
    let font = |size: u32| ("sans-serif", size).into_font().color(&BLACK);
    area.draw(&Text::new(title.to_owned(), (12, 14), font(18)))?;
    let legend = "blue: acknowledged writes; red: failed writes; black: another node reports that it is the leader; \
                   green: the balancer sends writes to it";
    area.draw(&Text::new(legend.to_owned(), (12, 38), font(12)))?;
    let right = font(13).pos(Pos::new(HPos::Right, VPos::Center));
    let mut top = TITLE_HEIGHT;
    for (way, band) in bands {
        let height = LINE_PITCH * band.len() as i32;
        let label_position = (NAMES_WIDTH - 8, top + height / 2);
        area.draw(&Text::new(way.name(), label_position, right.clone()))?;
        for (line, row) in band.iter().zip(0..) {
            paint_line(area, line, top + LINE_PITCH * row, scale)?;
        }
        top += height + BAND_GAP;
    }
    paint_axis(area, top, scale)
}

fn paint_line(area: &Area<'_>, line: &Line, top: i32, scale: Scale) -> DrawResult {
    let bottom = top + LINE_PITCH - 2;
    let block = |from: f64, to: f64, color: RGBColor| {
        let right = scale.x(to).max(scale.x(from) + 1);
        Rectangle::new([(scale.x(from), top), (right, bottom)], color.filled())
    };
    let visible = |from: f64, to: f64| to >= -BEFORE_MS && from <= scale.after;
    for &(from, to) in &line.acknowledged {
        if visible(from, to) {
            area.draw(&block(from, to, ACKNOWLEDGED))?;
        }
    }
    // Draw only one of several failures at the same pixel.
    let mut last = None;
    for &at in line.failed.iter().filter(|&&at| scale.shows(at)) {
        if last.replace(scale.x(at)) != Some(scale.x(at)) {
            area.draw(&block(at, at, FAILED))?;
        }
    }
    let marks = [(Some(line.elected), BLACK), (line.chosen, GREEN)];
    for (at, color) in marks {
        if let Some(at) = at.filter(|&at| scale.shows(at)) {
            let mark = vec![(scale.x(at), top - 1), (scale.x(at), bottom + 1)];
            area.draw(&PathElement::new(mark, color.stroke_width(2)))?;
        }
    }
    Ok(())
}

fn paint_axis(area: &Area<'_>, top: i32, scale: Scale) -> DrawResult {
    let font = ("sans-serif", 12).into_font().color(&BLACK);
    let tick_style = font.pos(Pos::new(HPos::Center, VPos::Top));
    let steps = [100.0, 200.0, 500.0, 1000.0, 2000.0];
    let step = steps.into_iter().find(|step| scale.after / step <= 14.0);
    let step = step.unwrap_or(2000.0);
    let count = (scale.after / step) as i32;
    for at in (0..=count).map(|index| f64::from(index) * step) {
        let x = scale.x(at);
        let grid = BLACK.mix(if at == 0.0 { 0.9 } else { 0.15 });
        area.draw(&PathElement::new(
            vec![(x, TITLE_HEIGHT - 4), (x, top)],
            grid,
        ))?;
        area.draw(&Text::new(
            format!("{at:.0}"),
            (x, top + 4),
            tick_style.clone(),
        ))?;
    }
    let end = (WIDTH - RIGHT_MARGIN, top + 20);
    let right = ("sans-serif", 12).into_font().color(&BLACK);
    let right = right.pos(Pos::new(HPos::Right, VPos::Top));
    area.draw(&Text::new("ms since the failure", end, right))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledgements_close_together_are_one_line() {
        let lines = merge_into_intervals([0.0, 10.0, 60.0, 500.0, 505.0].into_iter());
        assert_eq!(lines, [(0.0, 60.0), (500.0, 505.0)]);
    }

    #[test]
    fn a_drawn_round_shows_its_outage() {
        let line = Line {
            way: Way::Push,
            acknowledged: vec![(-200.0, 0.0), (400.0, 900.0)],
            failed: vec![20.0, 30.0],
            elected: 390.0,
            chosen: Some(392.0),
        };
        assert_eq!(line.end(), 400.0);
        let directory = std::env::temp_dir().join(format!("lb-timeline-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let path = directory.join("timeline.svg");
        draw(&path, "SIGKILL", &[line.clone(), line]).unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::remove_dir_all(&directory).unwrap();
        assert!(text.contains("lb, push") && text.contains("SIGKILL"));
        // Nothing is drawn during the outage, so each round has two blocks.
        let blue = text.matches("#4A7FB5").count();
        assert_eq!(blue, 4, "{text}");
    }
}
