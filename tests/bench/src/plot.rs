//! Draws rows as a bar chart in SVG format. Each bar also shows the range of its values.

use std::path::Path;

use anyhow::{Result, anyhow};
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::report::{Row, format_number};

/// Width of the figure in pixels.
const WIDTH: u32 = 900;
/// Width of the labels on the left.
const LABELS_WIDTH: i32 = 330;
/// Width of the numbers on the right.
const NUMBERS_WIDTH: i32 = 120;
/// Distance between two bars.
const BAR_PITCH: i32 = 26;
/// Height of the title.
const TITLE_HEIGHT: i32 = 48;

/// Which field of a row is the label of its bar.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Label {
    /// The name.
    Name,
    /// The path.
    Path,
}

/// Rows that share a title and a scale.
#[derive(Debug, Clone, Copy)]
pub struct Panel<'a> {
    /// The heading.
    pub title: &'a str,
    /// What stands beside a bar.
    pub label: Label,
    /// A row for each bar.
    pub rows: &'a [&'a Row],
}

impl Panel<'_> {
    fn height(&self) -> u32 {
        TITLE_HEIGHT as u32 + BAR_PITCH as u32 * self.rows.len() as u32 + 12
    }
}

/// Draws the panels below each other.
pub fn bars(path: &Path, panels: &[Panel<'_>]) -> Result<()> {
    let height = panels.iter().map(Panel::height).sum();
    let whole = SVGBackend::new(path, (WIDTH, height)).into_drawing_area();
    let draw_error = |error| anyhow!("cannot draw {}: {error}", path.display());
    whole.fill(&WHITE).map_err(draw_error)?;
    let mut rest = whole.clone();
    for panel in panels {
        let area;
        (area, rest) = rest.split_vertically(panel.height());
        draw_panel(&area, panel).map_err(draw_error)?;
    }
    whole.present().map_err(draw_error)
}

/// Draws a horizontal bar for the median of each row, with the ratio to the row that it is compared
/// with. A thin line shows the range from minimum to maximum.
fn draw_panel(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    &Panel { title, label, rows }: &Panel<'_>,
) -> Result<(), DrawingAreaErrorKind<std::io::Error>> {
    let heading = ("sans-serif", 18).into_font().color(&BLACK);
    area.draw(&Text::new(title.to_owned(), (12, 14), heading))?;

    let largest = rows
        .iter()
        .map(|row| row.max)
        .fold(f64::MIN_POSITIVE, f64::max);
    let plot_width = f64::from(WIDTH as i32 - LABELS_WIDTH - NUMBERS_WIDTH);
    let x = |value: f64| LABELS_WIDTH + (value.max(0.0) / largest * plot_width) as i32;
    let font = ("sans-serif", 13).into_font().color(&BLACK);
    let label_style = font.pos(Pos::new(HPos::Right, VPos::Center));
    let value_style = font.pos(Pos::new(HPos::Left, VPos::Center));
    for (row, index) in rows.iter().zip(0..) {
        let top = TITLE_HEIGHT + BAR_PITCH * index;
        let middle = top + BAR_PITCH / 2 - 3;
        let label_text = match label {
            Label::Name => &row.name,
            Label::Path => &row.path,
        };
        area.draw(&Text::new(
            label_text.clone(),
            (LABELS_WIDTH - 8, middle),
            label_style.clone(),
        ))?;
        let bar = [(LABELS_WIDTH, top), (x(row.median), top + BAR_PITCH - 6)];
        area.draw(&Rectangle::new(bar, RGBColor(0x4a, 0x7f, 0xb5).filled()))?;
        let range = vec![(x(row.min), middle), (x(row.max), middle)];
        area.draw(&PathElement::new(range, BLACK.stroke_width(2)))?;
        let ratio = row.ratio.map(|ratio| format!("  ({ratio:.2} ×)"));
        let bar_label = format!("{}{}", format_number(row.median), ratio.unwrap_or_default());
        let value_position = (x(row.max).max(x(row.median)) + 8, middle);
        area.draw(&Text::new(bar_label, value_position, value_style.clone()))?;
    }
    Ok(())
}
