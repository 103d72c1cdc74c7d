//! Describes metrics, alerts, verdicts, the connection log and HAProxy's statistics.

use lb_api::COLUMNS;
use lb_common::tables::verdict::Reason;
use lb_shell::operator::connection_log::line;
use lb_shell::operator::web::metrics::list;

use crate::markdown::{code, code_list, table};
use crate::read;

const END_HEADINGS: [&str; 3] = ["`end`", "`termination_state`", "meaning"];

/// Returns the table of the metrics.
pub fn metrics() -> String {
    let rows = list().into_iter().map(|metric| {
        let kind = format!("{:?}", metric.kind).to_lowercase();
        [
            code(metric.name),
            kind,
            code_list(metric.labels),
            metric.help.to_owned(),
        ]
    });
    table(["name", "type", "labels", "meaning"], rows)
}

/// Returns the table of the alerts. The meaning is the comment behind the name of a rule.
pub fn alerts() -> String {
    let rules = read("deploy/prometheus/lb.rules.yml");
    let rows = rules.split("- alert: ").skip(1).map(|rule| {
        let first_line = rule.lines().next().unwrap();
        let (name, meaning) = first_line.split_once(" # ").expect(first_line);
        let value = |key| rule.lines().find_map(|line| line.trim().strip_prefix(key));
        let severity = value("labels: { severity: ")
            .expect(name)
            .trim_end_matches(" }");
        [name, severity, value("for: ").unwrap_or("0s"), meaning].map(str::to_owned)
    });
    table(["alert", "severity", "fires after", "meaning"], rows)
}

/// Returns the table of the verdict reasons.
pub fn verdicts() -> String {
    let rows = Reason::ALL.iter().map(|reason| {
        [
            reason.action().name().to_owned(),
            code(reason.name()),
            reason.description().to_owned(),
        ]
    });
    table(["verdict", "reason", "meaning"], rows)
}

/// Returns the table of the fields for a connection in the connection log.
pub fn log_fields() -> String {
    field_table(line::FIELDS)
}

/// Returns the table of the fields for a request in the connection log.
pub fn request_fields() -> String {
    field_table(line::REQUEST_FIELDS)
}

fn field_table(fields: &[line::Field]) -> String {
    let rows = fields.iter().map(|field| {
        [
            code(field.name),
            code(field.variable),
            field.content.to_owned(),
        ]
    });
    table(["field", "HAProxy", "content"], rows)
}

/// Returns the table of the ways in which an established connection ends.
pub fn established() -> String {
    let rows = (line::ENDS.iter())
        .map(|&(end, state, meaning)| [code(end), code(state), meaning.to_owned()]);
    table(END_HEADINGS, rows)
}

/// Returns the table of the reasons for which a connection is not established.
pub fn rejected() -> String {
    let rows = Reason::ALL.iter().filter_map(|&reason| {
        let state = line::failure_state(reason)?;
        Some([
            code(reason.name()),
            code(state),
            reason.description().to_owned(),
        ])
    });
    table(END_HEADINGS, rows)
}

/// Returns the table of the columns of `lb stats --csv`, and the list of the empty columns.
pub fn columns() -> String {
    let columns = || COLUMNS.iter().copied();
    let filled = columns().filter(|(_, text)| !text.is_empty());
    let rows = filled.map(|(name, text)| [code(name), text.to_owned()]);
    let empty = columns()
        .filter(|(_, text)| text.is_empty())
        .map(|(name, _)| name);
    let (table, empty) = (table(["column", "content"], rows), code_list(empty));
    format!("{table}\nThese columns are always empty: {empty}.\n")
}
