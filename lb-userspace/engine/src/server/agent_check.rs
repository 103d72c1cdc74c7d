//! HAProxy's agent check: a small program on the server, which HAProxy calls agent, reports the
//! server's weight, administrative state and health.
//!
//! An answer may omit some of these values. Omitted values keep their last setting, even if the
//! program no longer answers.

use std::fmt;

use lb_config::AdminState;

/// Answer to one agent check. A field is `None` if the answer does not contain its value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentReport {
    /// `75%`, `weight:75%` or `weight:30`.
    pub share: Option<Share>,
    /// `maxconn:30`: limit of open connections. A value of 0 means no limit.
    pub max_connections: Option<u32>,
    /// `ready`, `drain` or `maint`.
    pub admin: Option<AdminState>,
    /// `up`, or one of the words for DOWN.
    pub operating: Option<OperationalState>,
    /// First unknown word. The other words still apply.
    pub unknown_word: Option<String>,
}

/// Share of new connections that the server should get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Share {
    /// Percent of the configured weight. The result is at most [`Share::WEIGHT_MAX`].
    Percent(u32),
    /// Replaces the configured weight, at most [`Share::WEIGHT_MAX`].
    Weight(u32),
}

impl Default for Share {
    fn default() -> Self {
        Self::FULL
    }
}

impl Share {
    /// The configured weight.
    pub const FULL: Self = Self::Percent(100);
    /// Maximum weight in HAProxy and in the configuration.
    pub const WEIGHT_MAX: u32 = 256;

    /// Returns true if the server should get no new connections.
    #[must_use]
    pub const fn is_zero(self) -> bool {
        matches!(self, Self::Percent(0) | Self::Weight(0))
    }

    /// Applies the share to the configured `weight`. The result is in units of 1/`weight_steps`.
    #[must_use]
    pub fn apply_to(self, weight: u32, weight_steps: u32) -> u32 {
        match self {
            Self::Percent(percent) => {
                let maximum = Self::WEIGHT_MAX * weight_steps;
                let weight = u64::from(weight * weight_steps) * u64::from(percent) / 100;
                u32::try_from(weight).map_or(maximum, |weight| weight.min(maximum))
            }
            Self::Weight(weight) => weight * weight_steps,
        }
    }
}

/// Health of a server according to its agent check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum OperationalState {
    /// The server works.
    #[default]
    Up,
    /// The server is down. Contains the word in the answer, with the reason if there is one.
    Down(String),
}

/// Current values from agent checks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentCheckState {
    /// Share of new connections.
    pub share: Share,
    /// Replaces the configured limit of open connections. `Some(None)` removes the limit.
    pub max_connections: Option<Option<u32>>,
    /// Administrative state.
    pub admin: AdminState,
    /// Health.
    pub operating: OperationalState,
    /// Unknown word in the last answer.
    pub unknown_word: Option<String>,
}

impl AgentCheckState {
    /// Applies an answer.
    pub fn update(&mut self, report: &AgentReport) {
        let AgentReport {
            share,
            max_connections,
            admin,
            operating,
            unknown_word,
        } = report;
        self.share = share.unwrap_or(self.share);
        if let Some(limit) = *max_connections {
            self.max_connections = Some((limit > 0).then_some(limit));
        }
        self.admin = admin.unwrap_or(self.admin);
        if let Some(operating) = operating {
            self.operating.clone_from(operating);
        }
        self.unknown_word.clone_from(unknown_word);
    }
}

impl fmt::Display for AgentCheckState {
    /// Formats the values like the answer to an agent check: `up drain 50%`.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.operating {
            OperationalState::Up => write!(out, "up")?,
            OperationalState::Down(why) => write!(out, "{why}")?,
        }
        if self.admin != AdminState::Ready {
            write!(out, " {}", self.admin)?;
        }
        match self.share {
            Share::FULL => {}
            Share::Percent(percent) => write!(out, " {percent}%")?,
            Share::Weight(weight) => write!(out, " weight:{weight}")?,
        }
        if let Some(limit) = self.max_connections {
            write!(out, " maxconn:{}", limit.unwrap_or(0))?;
        }
        match &self.unknown_word {
            Some(word) => write!(out, "; unknown word \"{word}\""),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentage_can_increase_the_configured_weight() {
        for (percent, expected) in [(50, 50), (150, 150), (1000, 256), (u32::MAX, 256)] {
            assert_eq!(Share::Percent(percent).apply_to(100, 1), expected);
        }
    }

    #[test]
    fn values_missing_in_an_agent_answer_stay_unchanged() {
        let mut state = AgentCheckState::default();
        let apply = |state: &mut AgentCheckState, report: AgentReport| {
            state.update(&report);
            state.to_string()
        };
        let empty_report = AgentReport::default();
        assert_eq!(apply(&mut state, empty_report.clone()), "up");
        let half = AgentReport {
            share: Some(Share::Percent(50)),
            ..empty_report.clone()
        };
        assert_eq!(apply(&mut state, half), "up 50%");
        let drain = AgentReport {
            admin: Some(AdminState::Drain),
            max_connections: Some(30),
            ..empty_report.clone()
        };
        assert_eq!(apply(&mut state, drain), "up drain 50% maxconn:30");
        let down = AgentReport {
            operating: Some(OperationalState::Down("stopped: upgrade".into())),
            ..empty_report.clone()
        };
        assert_eq!(
            apply(&mut state, down),
            "stopped: upgrade drain 50% maxconn:30"
        );
        let recovered = AgentReport {
            admin: Some(AdminState::Ready),
            operating: Some(OperationalState::Up),
            max_connections: Some(0),
            share: Some(Share::Weight(30)),
            ..empty_report
        };
        assert_eq!(apply(&mut state, recovered), "up weight:30 maxconn:0");
        assert_eq!(state.max_connections, Some(None));
    }
}
