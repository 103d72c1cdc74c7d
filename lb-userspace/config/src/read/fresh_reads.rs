//! Reads `fresh_reads` and `catch_up_time` of a service, and rejects the settings with which a read could
//! miss a write.

use std::ops::RangeInclusive;
use std::time::Duration;

use toml::Spanned;

use super::pool::ParsedPool;
use crate::model::{CheckKind, Route};
use crate::parser::fields::Fields;
use crate::parser::value;

const CATCH_UP_TIME: Duration = Duration::from_millis(20);
const CATCH_UP_TIME_RANGE: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(10);

/// Returns the `catch_up_time` of a service with `fresh_reads`, and gives `reads` its default.
pub(super) fn read(
    fields: &mut Fields<'_>,
    route: Option<&Spanned<Route>>,
    reads: &mut Option<Spanned<Route>>,
    pool: Option<&ParsedPool>,
) -> Option<Duration> {
    let key = fields.read_spanned("fresh_reads", value::boolean);
    let time = fields.read_spanned("catch_up_time", value::duration(CATCH_UP_TIME_RANGE));
    let is_invalid = key.is_none() && fields.peek("fresh_reads").is_some();
    let Some(key) = key.filter(|it| *it.get_ref()) else {
        if let Some(time) = time.filter(|_| !is_invalid) {
            let reason = "catch_up_time: no effect without fresh_reads; add fresh_reads = true, or remove it";
            fields.report(&time.span(), reason);
        }
        return None;
    };
    let problem = if route.is_some_and(|it| *it.get_ref() != Route::Leader) {
        Some("the writes must go to one server; set route = \"leader\"")
    } else if reads
        .as_ref()
        .is_some_and(|it| *it.get_ref() == Route::Replicas)
    {
        Some(
            "the leader must get a read if the followers are behind; set reads = \"replicas-first\"",
        )
    } else {
        reads.get_or_insert_with(|| Spanned::new(key.span(), Route::ReplicasFirst));
        pool.and_then(find_problem_of_pool)
    };
    if let Some(problem) = problem {
        fields.report(&key.span(), format!("fresh_reads: {problem}"));
    }
    Some(time.map_or(CATCH_UP_TIME, Spanned::into_inner))
}

fn find_problem_of_pool(parsed: &ParsedPool) -> Option<&'static str> {
    match parsed.pool.check.kind {
        CheckKind::Http { .. } | CheckKind::Grpc { .. } => parsed.has_position_of_system.then_some(
            "the position that the pool's system reports does not prove that a server has applied a \
             write; remove the key, or set role.position in the pool: to a field that does, or to false \
             for the header X-Raft-Last-Applied",
        ),
        CheckKind::Tcp { .. } | CheckKind::Query { .. } => Some(
            "lb asks the servers for their positions over HTTP or gRPC; give the pool a check of the \
             type \"http\" or \"grpc\"",
        ),
    }
}
