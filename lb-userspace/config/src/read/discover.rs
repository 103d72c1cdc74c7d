//! Reads `discover` of `[pool.NAME]`.

use std::ops::RangeInclusive;
use std::time::Duration;

use toml::de::DeValue;

use crate::model::condition::check_json_pointer;
use crate::model::{Discover, Template};
use crate::parser::fields::Fields;
use crate::parser::value;

/// Allowed intervals.
const INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_hours(1);

pub(super) fn read(mut fields: Fields<'_>) -> Option<Discover> {
    let path = fields.read_required("path", "path = \"/members\"", value::path);
    let interval = fields.read("interval", value::duration(INTERVAL_RANGE));
    let list = fields.read("list", |value| {
        value::text(value).and_then(check_json_pointer)
    });
    let name = fields.read_required("name", "name = \"n{/id}\"", template);
    let address = fields.read_required("address", "address = \"{/api}\"", template);
    let check_address = fields.read("check_address", template);
    fields.report_unknown_keys();
    Some(Discover {
        path: path?.into_inner(),
        interval: interval.unwrap_or(Discover::INTERVAL),
        list: list.unwrap_or(Discover::LIST.to_owned()),
        name: name?.into_inner(),
        address: address?.into_inner(),
        check_address,
    })
}

fn template(value: &DeValue<'_>) -> Result<Template, String> {
    Template::parse(value::text(value)?)
}
