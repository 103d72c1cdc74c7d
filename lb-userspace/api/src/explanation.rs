//! The sentences of `lb explain`.

use std::fmt;

use lb_config::ServiceName;
use serde::{Deserialize, Serialize};

/// A sentence about a server. It is a string in JSON, so only the agent knows its topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Explanation {
    /// The result of a check, with its age.
    Check(String),
    /// Whether the server gets the new connections of a service.
    Service(ServiceName, String),
    /// Any other topic.
    Other(String),
}

impl fmt::Display for Explanation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Check(text) | Self::Other(text) => out.write_str(text),
            Self::Service(name, text) => write!(out, "service {name}: {text}"),
        }
    }
}

impl From<String> for Explanation {
    fn from(text: String) -> Self {
        Self::Other(text)
    }
}

impl From<Explanation> for String {
    fn from(explanation: Explanation) -> Self {
        explanation.to_string()
    }
}
