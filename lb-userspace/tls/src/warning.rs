//! A problem of a file that `lb` still uses.

use std::fmt;

use lb_api::Urgency;
use lb_config::FileReference;

/// A problem of a file that `lb` still uses, for `lb check` and `lb status`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Warning {
    pub(crate) urgency: Urgency,
    /// Begins with the path of the file.
    pub(crate) what: String,
    pub(crate) fix: String,
}

impl Warning {
    /// Creates a warning about a date.
    pub(crate) fn soon(file: &FileReference, what: &str, fix: &str) -> Self {
        Self {
            urgency: Urgency::Soon,
            what: format!("{} {what}", file.path.display()),
            fix: fix.to_owned(),
        }
    }

    /// Creates a warning about contents that may be intended.
    pub(crate) fn note(file: &FileReference, what: &str, fix: &str) -> Self {
        Self {
            urgency: Urgency::Note,
            ..Self::soon(file, what, fix)
        }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}; {}", self.what, self.fix)
    }
}
