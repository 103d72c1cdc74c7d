//! Draws the README's picture: the writes of one client through `lb` and of one through HAProxy,
//! while the same leader is killed. Each client keeps its connection until a write fails.

use std::path::Path;

use anyhow::{Result, anyhow};
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::breakdown::millis;
use super::round::RoundResult;
use super::timeline::{ACKNOWLEDGED, Area, DrawResult, FAILED};
use crate::failover::harness::Way;

const SIZE: (u32, u32) = (860, 160);
/// The left and the right end of the bands, in pixels.
const PLOT: (i32, i32) = (90, 760);
const BAND_HEIGHT: i32 = 30;
/// Milliseconds that are shown before the fault, and after the election.
const MARGIN_MS: f64 = 250.0;
/// A request that takes longer has waited.
const WAIT_MS: f64 = 50.0;
const WAITED: RGBColor = RGBColor(0xb5, 0xd0, 0xea);

/// A write, in milliseconds since the fault.
#[derive(Debug, Clone, Copy)]
struct Request {
    started: f64,
    ended: f64,
    has_failed: bool,
}

impl Request {
    fn color(self) -> RGBColor {
        if self.has_failed {
            FAILED
        } else if self.ended - self.started > WAIT_MS {
            WAITED
        } else {
            ACKNOWLEDGED
        }
    }
}

fn count_failures(requests: &[Request]) -> usize {
    requests.iter().filter(|request| request.has_failed).count()
}

/// One round.
#[derive(Debug)]
pub struct Picture {
    elected: f64,
    lb: Vec<Request>,
    haproxy: Vec<Request>,
}

impl Picture {
    /// Selects the two balancers that have the same checks. Returns `None` if one has not run.
    pub fn of(results: &[RoundResult]) -> Option<Self> {
        let requests_of = |way| {
            let result = results.iter().find(|result| result.way == way)?;
            let requests = result.attempts.iter().map(|attempt| Request {
                started: millis(result.fault_time, attempt.started),
                ended: millis(result.fault_time, attempt.ended),
                has_failed: attempt.outcome.is_err(),
            });
            Some(requests.collect())
        };
        let first = results.first()?;
        Some(Self {
            elected: millis(first.fault_time, first.elected.0),
            lb: requests_of(Way::Poll)?,
            haproxy: requests_of(Way::Tuned)?,
        })
    }

    /// Returns the round with the median difference in failures, so that none is picked for its looks.
    pub fn median(mut rounds: Vec<Self>) -> Option<Self> {
        rounds.sort_by_key(|round| {
            count_failures(&round.haproxy) as i64 - count_failures(&round.lb) as i64
        });
        let middle = rounds.len() / 2;
        rounds.into_iter().nth(middle)
    }

    /// Writes an SVG file.
    pub fn draw(&self, path: &Path) -> Result<()> {
        let area = SVGBackend::new(path, SIZE).into_drawing_area();
        let drawn = self.paint(&area).and_then(|()| area.present());
        drawn.map_err(|error| anyhow!("cannot draw {}: {error}", path.display()))
    }

    fn x(&self, ms: f64) -> i32 {
        let fraction = (ms + MARGIN_MS) / (self.elected + 2.0 * MARGIN_MS);
        PLOT.0 + (fraction.clamp(0.0, 1.0) * f64::from(PLOT.1 - PLOT.0)) as i32
    }

    fn paint(&self, area: &Area<'_>) -> DrawResult {
        area.fill(&WHITE)?;
        self.paint_band(area, "lb", &self.lb, 40)?;
        self.paint_band(area, "HAProxy", &self.haproxy, 84)?;
        let election = format!("a new leader after {:.0} ms", self.elected);
        for (at, text) in [(0.0, "the leader is killed"), (self.elected, &election)] {
            let x = self.x(at);
            area.draw(&PathElement::new([(x, 30), (x, 122)], BLACK))?;
            write(area, text, (x, 18), HPos::Center)?;
        }
        let legend = [
            (PLOT.0, ACKNOWLEDGED, "write answered"),
            (PLOT.0 + 200, WAITED, "answered after a wait"),
            (PLOT.0 + 430, FAILED, "failed"),
        ];
        for (x, color, text) in legend {
            area.draw(&Rectangle::new([(x, 135), (x + 12, 147)], color.filled()))?;
            write(area, text, (x + 18, 141), HPos::Left)?;
        }
        Ok(())
    }

    fn paint_band(
        &self,
        area: &Area<'_>,
        name: &str,
        requests: &[Request],
        top: i32,
    ) -> DrawResult {
        let middle = top + BAND_HEIGHT / 2;
        write(area, name, (PLOT.0 - 10, middle), HPos::Right)?;
        for request in requests {
            let (left, right) = (self.x(request.started), self.x(request.ended));
            if right > PLOT.0 && left < PLOT.1 {
                // Most requests are shorter than a pixel.
                let corners = [(left, top), (right.max(left + 4), top + BAND_HEIGHT)];
                area.draw(&Rectangle::new(corners, request.color().filled()))?;
            }
        }
        let failures = format!("{} failed", count_failures(requests));
        write(area, &failures, (PLOT.1 + 16, middle), HPos::Left)
    }
}

fn write(area: &Area<'_>, text: &str, position: (i32, i32), anchor: HPos) -> DrawResult {
    let font = ("sans-serif", 19).into_font().color(&BLACK);
    area.draw_text(text, &font.pos(Pos::new(anchor, VPos::Center)), position)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_round_is_drawn_with_the_failures_of_both_balancers() {
        let failure = Request {
            started: 10.0,
            ended: 11.0,
            has_failed: true,
        };
        let rounds = [(0, 30), (2, 1), (1, 12)].map(|(lb, haproxy)| Picture {
            elected: 300.0,
            lb: vec![failure; lb],
            haproxy: vec![failure; haproxy],
        });
        let picture = Picture::median(rounds.into()).unwrap();
        let mut svg = String::new();
        picture
            .paint(&SVGBackend::with_string(&mut svg, SIZE).into_drawing_area())
            .unwrap();
        assert!(
            svg.contains("\n1 failed") && svg.contains("\n12 failed"),
            "{svg}"
        );
    }
}
