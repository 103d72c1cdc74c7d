//! Reports the sections without clients that other programs or rules depend on: ports that show
//! whether the balancer is running, and the votes of Redis Sentinels.

use std::collections::{BTreeMap, BTreeSet};

use lb_config::{Route, is_valid_name};

use super::proxy::Proxy;
use super::sections::Section;
use crate::line::Line;
use crate::model::{Notes, Pool};
use crate::systems::REDIS;

/// Returns true for a line with which HAProxy answers a probe itself.
pub(super) fn answers_probes(line: &Line) -> bool {
    matches!(
        (&*line.lowercase_word(0), &*line.lowercase_word(1)),
        ("monitor-uri" | "monitor-net", _) | ("mode", "health") | ("http-request", "return")
    )
}

/// Warns if a section without servers answers probes, for example of keepalived or a kubelet.
/// Returns true in this case.
pub(super) fn report_probe_port(section: &Section, notes: &mut Notes) -> bool {
    let Some(line) = section.lines.iter().find(|line| answers_probes(line)) else {
        return false;
    };
    let reason = format!(
        "section {} is not imported, so its probes fail. Let them request \
         `/healthz` or `/readyz` of `[web]`, and set `listen` in `[web]` if they come from other \
         hosts",
        section.name
    );
    line.warn_minor(reason, notes);
    true
}

/// Sets `sentinel` for the pools whose `use-server` rules count the votes of Sentinels. Returns the
/// names of their primaries.
pub(super) fn follow_votes<'a>(
    proxies: &[Proxy],
    pools: impl Iterator<Item = (&'a Proxy, &'a mut Pool)>,
    notes: &mut Notes,
) -> BTreeSet<String> {
    let votes = BTreeMap::from_iter(proxies.iter().filter_map(|section| {
        let primary = section
            .check
            .sentinel_primary()
            .filter(|it| is_valid_name(it))?;
        Some((format!("nbsrv({})", section.name), primary))
    }));
    let (mut primaries, mut converted_lines) = (BTreeSet::new(), BTreeSet::new());
    for (section, pool) in
        pools.filter(|(_, it)| it.check.system() == Some(REDIS) && it.route() == Route::Leader)
    {
        for rule in &section.server_rules {
            if let Some(primary) = rule.words.iter().find_map(|word| votes.get(word)) {
                pool.sentinel = Some(primary.clone());
                primaries.insert(primary.clone());
                converted_lines.insert(rule.number);
                let reason = "`lb` follows the messages that the Sentinels publish on the servers, \
                              instead of asking each Sentinel. The check's user needs SUBSCRIBE";
                notes.warn_minor(section.line, "votes of the Sentinels", reason);
            }
        }
    }
    notes.remove_lines(&converted_lines);
    primaries
}

/// Warns if an unused section asks Sentinels for the primary, so that rules can count their votes.
/// `reported` has the names of the primaries that need no further warning.
pub(super) fn report_votes(section: &Proxy, reported: &mut BTreeSet<String>, notes: &mut Notes) {
    let Some(primary) = section.check.sentinel_primary() else {
        return;
    };
    let name = Some(&*primary).filter(|name| is_valid_name(name));
    let reason = format!(
        "the votes of the Sentinels are not counted. Clients can reach a server that the Sentinels \
         have not elected, and writes stop while a restarted primary still reports `role:master`. \
         To follow the Sentinels, add `sentinel = \"{}\"` to `role` of the pool, or write \
         `system = \"redis\"` if the pool has no roles",
        name.unwrap_or("NAME")
    );
    if reported.insert(primary) {
        notes.warn(section.line, format!("section {}", section.name), reason);
    }
}
