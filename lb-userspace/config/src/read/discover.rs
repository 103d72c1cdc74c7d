//! Reads `discover` of `[pool.NAME]`.

use std::ops::RangeInclusive;
use std::time::Duration;

use toml::Spanned;
use toml::de::DeValue;

use super::check::{NEEDS_DATABASE, read_queries};
use super::condition::parse_regex;
use crate::model::discover::check_pointer;
use crate::model::{Check, Discover, ListRequest, RoleRequest, Template};
use crate::parser::fields::Fields;
use crate::parser::value;

/// Allowed intervals.
const INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_hours(1);

pub(super) fn read(mut fields: Fields<'_>, check: &Check) -> Option<Discover> {
    let port = fields.read("port", value::port);
    let request = read_request(&mut fields, check);
    let interval = fields.read("interval", value::duration(INTERVAL_RANGE));
    let list = fields.read_list("list", |value| value::text(value).and_then(check_pointer));
    let members = fields.read("members", value::word);
    let regex = fields.read("regex", parse_regex);
    let name = fields.read("name", template);
    let address = fields.read_required("address", "address = \"{/api}\"", template);
    let check_address = fields.read("check_address", template);
    fields.report_unknown_keys();
    Some(Discover {
        request: request?,
        interval: interval.unwrap_or(Discover::INTERVAL),
        list: match list.is_empty() {
            true => vec![Discover::LIST.to_owned()],
            false => list.into_iter().map(Spanned::into_inner).collect(),
        },
        members: members.unwrap_or_default(),
        regex,
        port,
        name,
        address: address?.into_inner(),
        check_address,
    })
}

fn read_request(fields: &mut Fields<'_>, check: &Check) -> Option<ListRequest> {
    if let Some(protocol) = check.kind.protocol() {
        let reason = format!("not allowed with a {protocol} check; write query");
        fields.report_unsupported_keys(&["path", "post", "port"], &reason);
        fields.required_value("query", "query = \"…\"")?;
        let query = read_queries(fields, protocol);
        return Some(ListRequest::Query { query });
    }
    let path = fields.read_required("path", "path = \"/members\"", value::path);
    let post = fields.read("post", value::json_text);
    fields.report_unsupported_keys(&["query"], NEEDS_DATABASE);
    let path = path?.into_inner();
    Some(ListRequest::Http(RoleRequest { path, post }))
}

fn template(value: &DeValue<'_>) -> Result<Template, String> {
    Template::parse(value::text(value)?)
}
