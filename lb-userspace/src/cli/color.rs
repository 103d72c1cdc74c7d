//! Colors, if standard output is a terminal and `NO_COLOR` is not set. The text always has the
//! same information without them.

use std::env;
use std::io::{self, IsTerminal};
use std::sync::OnceLock;

use crossterm::style::{Color, Stylize as _};
use lb_api::{PoolStatus, ServerStatus};

/// The severity that a color stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Severity {
    Good,
    Warning,
    Bad,
}

impl Severity {
    /// Returns the severity of a state, if it has a color.
    pub(super) fn for_state(state: &str) -> Option<Self> {
        match state {
            "UP" | "serving" | "established" => Some(Self::Good),
            "DRAIN" | "MAINT" | "paused" | "stale" => Some(Self::Warning),
            "DOWN" | "no-target" | "table-full" => Some(Self::Bad),
            _ => None,
        }
    }

    /// Returns the severity of a server's state. A healthy follower that is DOWN has none.
    pub(super) fn for_server(pool: &PoolStatus, server: &ServerStatus) -> Option<Self> {
        Self::for_state(server.state.word()).filter(|_| !pool.is_unused_follower(server))
    }

    /// Returns a color that is readable on light and dark backgrounds.
    pub(super) const fn color(self) -> Color {
        match self {
            Self::Good => Color::DarkGreen,
            Self::Warning => Color::DarkYellow,
            Self::Bad => Color::DarkRed,
        }
    }

    /// Returns the colored text, or the unchanged text if colors are disabled.
    pub(super) fn paint(self, text: &str) -> String {
        match has_colors() {
            true => text.with(self.color()).to_string(),
            false => text.to_owned(),
        }
    }
}

/// Returns true if colors are enabled.
pub(super) fn has_colors() -> bool {
    static HAS_COLORS: OnceLock<bool> = OnceLock::new();
    *HAS_COLORS.get_or_init(|| is_interactive() && !is_set("NO_COLOR"))
}

/// Returns true if standard output is a terminal that can move its cursor.
pub(super) fn is_interactive() -> bool {
    io::stdout().is_terminal() && env::var_os("TERM").is_some_and(|term| term != "dumb")
}

/// Returns true if the locale uses UTF-8.
pub(super) fn is_unicode() -> bool {
    let mut locale = ["LC_ALL", "LC_CTYPE", "LANG"].into_iter();
    let locale = locale.find(|name| is_set(name)).and_then(env::var_os);
    locale.is_some_and(|locale| {
        let locale = locale.to_string_lossy().to_lowercase();
        locale.contains("utf-8") || locale.contains("utf8")
    })
}

fn is_set(variable: &str) -> bool {
    env::var_os(variable).is_some_and(|value| !value.is_empty())
}
