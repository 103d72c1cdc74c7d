//! Reads `sessions` of `[pool.NAME]`.

use std::collections::BTreeMap;

use toml::Value;

use super::check::read_queries;
use super::condition::parse_regex;
use super::credentials::read_tls;
use super::login;
use crate::model::{Check, CheckKind, Protocol, Regex, SessionState, Sessions};
use crate::parser::fields::Fields;
use crate::parser::value;

pub(super) fn read(mut fields: Fields<'_>) -> Option<Sessions> {
    let written = fields.read_required("type", "type = \"postgresql\"", value::word::<Protocol>);
    // Without a valid type, the result is `None`, but the other keys are still read for their errors.
    // Redis stands in for the type, because only Redis allows `states`.
    let protocol = written.as_ref().map_or(Protocol::Redis, |it| *it.get_ref());
    let system = Sessions::system_of(protocol);
    if let (Some(written), None) = (&written, system) {
        let reason = "type: write \"postgresql\", \"mysql\" or \"redis\"; no other server is asked";
        fields.report(&written.span(), reason);
    }
    let default = |key| system?.pool_default(&["sessions", key]);
    let mut query = read_queries(&mut fields, protocol);
    if query.is_empty() {
        let queries = default("query").and_then(Value::as_array).into_iter();
        let queries = queries.flatten().filter_map(Value::as_str);
        query.extend(queries.map(|query| query.trim().to_owned()));
    }
    let states = match protocol {
        Protocol::Redis => fields.table("states", "states").map(read_states),
        _ => {
            let reason = "only for Redis; select the column `state`";
            fields.report_unsupported_keys(&["states"], reason);
            None
        }
    };
    let tls = read_tls(&mut fields, "tls");
    let kind = CheckKind::Query {
        protocol,
        query: Vec::new(),
        expect: None,
    };
    let login = fields.table("login", format!("login of {}", fields.name()));
    let login = login.map(|login| login::read(login, &Check::with_defaults(kind)));
    fields.report_unknown_keys();
    written.map(|_| Sessions {
        protocol,
        query,
        states: states.unwrap_or_else(|| built_in_states(default("states"))),
        tls,
        login,
    })
}

fn read_states(mut fields: Fields<'_>) -> BTreeMap<SessionState, Regex> {
    let states = SessionState::ALL.iter();
    let states = states
        .filter(|&&state| state != SessionState::Unknown)
        .filter_map(|&state| Some((state, fields.read(state.word(), parse_regex)?)));
    let states = states.collect();
    fields.report_unknown_keys();
    states
}

fn built_in_states(table: Option<&Value>) -> BTreeMap<SessionState, Regex> {
    let regex = |state: SessionState| Regex::new(table?.get(state.word())?.as_str()?).ok();
    let states = SessionState::ALL.iter();
    states
        .filter_map(|&state| Some((state, regex(state)?)))
        .collect()
}
