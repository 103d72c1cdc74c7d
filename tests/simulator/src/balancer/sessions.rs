//! The sessions of each target, and what the agent's rules do with them. Each target has one session
//! for each kind of [`Work`]. All of them have long been silent, so no timer can tell them apart.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use lb_config::SessionState;
use lb_engine::sessions::{CloseRule, SessionAnswer, SessionList, Silence};

use crate::checker::Work;
use crate::seconds;

const SOURCE: &str = "10.87.1.100";

fn source(work: Work) -> String {
    format!("{SOURCE}:{}", 2000 + work as u16)
}

/// Returns the sessions that `rule` closes now. `answers` is true if the server answers questions.
pub fn closed_by(rule: &CloseRule, now: Instant, answers: bool) -> impl Iterator<Item = Work> {
    let rows = Work::ALL.map(|work| {
        let state = match work {
            Work::Idle => SessionState::Idle,
            Work::Transaction => SessionState::Transaction,
            Work::Statement => SessionState::Statement,
        };
        (source(work), state)
    });
    let answer = rule.question.as_ref().map(|_| {
        let rows = rows.iter().map(|(source, state)| (&**source, *state));
        SessionAnswer {
            list: answers.then(|| Arc::new(SessionList::new(now, rows, 1))),
            ..SessionAnswer::default()
        }
    });
    Work::ALL.into_iter().filter(move |&work| {
        let source: SocketAddr = source(work).parse().expect("it is an address");
        // The statement has sent a notice, or the first rows.
        let silence = Silence::after_answer(seconds(10));
        rule.permits(now, answer.as_ref(), [source; 2], silence)
    })
}
