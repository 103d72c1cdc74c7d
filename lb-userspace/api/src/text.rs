//! Text for operators.

pub use lb_config::text::printable;

/// Returns `number` with `noun` in singular or plural: `1 pool`, `2 pools`.
pub fn count(number: u64, noun: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{plural}")
}
