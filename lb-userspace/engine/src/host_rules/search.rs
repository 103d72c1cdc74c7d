//! Follows the jumps of a table to the rules that change a connection's packets.
//!
//! The search never changes a packet, and keeps no marks, sets or counters. The addresses of clients
//! are unknown, so it works on sets of remote addresses.

use std::collections::BTreeMap;

use lb_config::text::printable;

use super::packet::{Connection, Packet};
use super::{Effect, Finding, Ranges, RuleKind, Table};

/// nftables allows no more nested jumps.
pub(super) const DEPTH_MAX: usize = 16;

/// The limit of comparisons for one packet at one hook, because the search runs in the main loop. The
/// remaining rules are not understood.
pub(super) const STEPS_MAX: usize = 200_000;

/// The rules that were found, by their kind and by whether they certainly apply.
#[derive(Default)]
pub(super) struct Matches(BTreeMap<(RuleKind, bool), Match>);

struct Match {
    remotes: Vec<(u128, u128)>,
    place: String,
    mark_bits: u32,
}

/// The remote addresses for which something happens.
#[derive(Clone, Default)]
struct Remotes {
    certain: Ranges,
    /// Includes the certain ones.
    possible: Ranges,
}

impl Remotes {
    fn exactly(remotes: &Ranges) -> Self {
        Self {
            certain: remotes.clone(),
            possible: remotes.clone(),
        }
    }
}

impl Matches {
    /// Adds the rules of a table for the connections with these `remotes`.
    pub fn search(&mut self, table: &Table, connection: Connection<'_>, remotes: &Ranges) {
        if table.is_ipv4 == Some(connection.local_address().is_ipv6()) {
            return;
        }
        let mut entering = Remotes::exactly(remotes);
        if !connection.is_certain {
            entering.certain = Ranges::default();
        }
        for (name, chain) in &table.chains {
            for packet in connection.packets(chain) {
                let mut search = Search {
                    table,
                    packet,
                    matches: self,
                    steps: 0,
                };
                search.visit(name, &entering, 0);
            }
        }
    }

    /// Returns the remote addresses whose packets may get a mark.
    pub fn possibly_marked(&self) -> Ranges {
        let marked = self.remotes(RuleKind::Mark, true);
        marked
            .union(&self.remotes(RuleKind::Mark, false))
            .union(&self.remotes(RuleKind::Unknown, false))
    }

    /// Returns the result of the searches for `all_remotes`.
    pub fn into_findings(self, all_remotes: &Ranges) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (&(kind, applies), found) in &self.0 {
            let remotes = self.remotes(kind, applies);
            if applies || !remotes.difference(&self.remotes(kind, true)).is_empty() {
                findings.push(Finding {
                    kind,
                    applies,
                    clients: (remotes != *all_remotes).then(|| remotes.networks().into()),
                    place: found.place.clone(),
                    mark_bits: found.mark_bits,
                    is_removed: false,
                });
            }
        }
        findings
    }

    fn remotes(&self, kind: RuleKind, applies: bool) -> Ranges {
        let found = self.0.get(&(kind, applies)).into_iter();
        found.flat_map(|found| &found.remotes).copied().collect()
    }
}

struct Search<'a> {
    table: &'a Table,
    packet: Packet<'a>,
    matches: &'a mut Matches,
    steps: usize,
}

impl Search<'_> {
    /// Records the changes in a chain. Returns the remotes whose packet the chain accepts, provided that
    /// the packet enters the chain.
    fn visit(&mut self, name: &str, entering: &Remotes, depth: usize) -> Remotes {
        let mut accepted = Remotes::default();
        let mut remaining = Remotes::exactly(&entering.possible);
        let chain = self.table.chains.get(name);
        for rule in chain.into_iter().flat_map(|chain| &chain.rules) {
            if remaining.possible.is_empty() {
                break;
            }
            self.steps += remaining.possible.as_slice().len() + remaining.certain.as_slice().len();
            if self.steps > STEPS_MAX || depth > DEPTH_MAX {
                let effect = Effect::Change(self.unknown_kind(name));
                self.record(&effect, false, &remaining.possible, name);
                accepted.possible = accepted.possible.union(&remaining.possible);
                break;
            }
            let Some((matching, is_understood)) = self.packet.compare(rule, &remaining.possible)
            else {
                continue;
            };
            let certainly_matching = match is_understood {
                true => matching.intersection(&remaining.certain),
                false => Ranges::default(),
            };
            let affected = Remotes {
                certain: certainly_matching.intersection(&entering.certain),
                possible: matching,
            };
            let accepted_by_rule = match &rule.effect {
                Effect::Change(_) | Effect::Mark(_) => {
                    let doubtful = affected.possible.difference(&affected.certain);
                    self.record(&rule.effect, true, &affected.certain, name);
                    self.record(&rule.effect, false, &doubtful, name);
                    continue;
                }
                Effect::Drop => continue,
                Effect::Accept => Remotes::exactly(&affected.possible),
                Effect::Return => Remotes::default(),
                Effect::Jump(target) | Effect::Goto(target) => {
                    self.visit(target, &affected, depth + 1)
                }
            };
            let certainly_accepted = accepted_by_rule.certain.intersection(&certainly_matching);
            accepted.certain = accepted.certain.union(&certainly_accepted);
            accepted.possible = accepted.possible.union(&accepted_by_rule.possible);

            let leaving = match rule.effect {
                Effect::Jump(_) => accepted_by_rule,
                _ => Remotes::exactly(&affected.possible),
            };
            remaining.certain = remaining.certain.difference(&leaving.possible);
            if is_understood {
                remaining.possible = remaining.possible.difference(&leaving.certain);
            }
        }
        accepted
    }

    /// Returns the kind for the rules of a chain that the search has skipped.
    fn unknown_kind(&self, chain: &str) -> RuleKind {
        let mut rules = self.table.chains[chain].rules.iter();
        match rules.any(|rule| rule.effect.change().is_some_and(RuleKind::is_ipsec)) {
            true => RuleKind::Ipsec,
            false => RuleKind::Unknown,
        }
    }

    fn record(&mut self, effect: &Effect, applies: bool, remotes: &Ranges, chain: &str) {
        let Some(kind) = effect.change().filter(|_| !remotes.is_empty()) else {
            return;
        };
        let first = || Match {
            remotes: Vec::new(),
            mark_bits: 0,
            place: printable(&format!("chain {chain} of table {}", self.table.name)),
        };
        let found = self.matches.0.entry((kind, applies)).or_insert_with(first);
        found.remotes.extend(remotes.as_slice());
        found.mark_bits |= effect.mark_bits();
    }
}
