//! Fills in the texts with which a system's file says what the operator has to do.

use lb_config::{Sessions, System};

use crate::cli::grants;
use crate::cli::init::ask::Survey;
use crate::cli::init::target::Target;

/// Returns what the servers need for the login.
pub(super) fn setup_steps(target: &Target, survey: &Survey) -> Option<String> {
    let setup = survey.system().init.setup.as_ref()?;
    Some(format!("\n{}", fill_in(setup, target, survey)))
}

/// Returns what else the operator must know about the system.
pub(super) fn note(target: &Target, survey: &Survey) -> Option<String> {
    let note = survey.system().init.note.as_ref()?;
    Some(fill_in(note, target, survey))
}

/// Returns what is missing to see which sessions are idle, unless the login itself is.
pub(super) fn about_sessions(target: &Target, survey: &Survey) -> Option<String> {
    let problem = survey.contact.session_problem.as_ref()?;
    Some(grants::explain(
        problem,
        &fill_in("{grant}", target, survey),
    ))
}

/// Replaces the placeholders in a text of the system's file.
fn fill_in(text: &str, target: &Target, survey: &Survey) -> String {
    let text = text.replace("{grant}", grant(survey.system()).unwrap_or_default());
    grants::fill_in(&text, target.access.user.as_deref(), survey.network.source)
}

/// Returns what the user of a system needs to see which sessions are idle.
fn grant(system: &System) -> Option<&str> {
    let of_protocol = || {
        let protocol = system.pool_default(&["sessions", "type"])?.clone();
        Sessions::system_of(protocol.try_into().ok()?)?
            .init
            .grant
            .as_deref()
    };
    system.init.grant.as_deref().or_else(of_protocol)
}
