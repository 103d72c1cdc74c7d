//! Finds the firewall rules that treat the programs of this host differently, by the user, group or
//! cgroup of their sockets. A connection through the proxy would be judged as one of the agent.
//!
//! Such a rule only counts if the SYN may then be dropped or marked. Chains for NAT are left out,
//! because a service mesh tests the owner there only to exempt its own proxy.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use lb_config::text::printable;

use super::packet::{SYN, has_most_ephemeral_ports, matches_nic};
use super::search::{DEPTH_MAX, STEPS_MAX};
use super::{Chain, Effect, End, Hook, Ranges, Rule, State, Table, Test};

/// The name of the loopback interface.
pub(crate) const LOOPBACK_NIC: &str = "lo";

/// The part of the firewall that tests the owner of a socket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnerRules {
    /// The results of [`Table::owner_chains`].
    pub tables: Arc<Vec<Table>>,
    /// True if the hook in `connect()` can send the programs of this host directly to a server.
    pub can_connect_directly: bool,
}

/// What a program of this host connects to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    /// The address.
    pub address: IpAddr,
    /// `None` for a port that the kernel has selected.
    pub port: Option<u16>,
    /// The name of the NIC that leads there, or `None` if it is unknown.
    pub nic: Option<String>,
}

/// A rule that may make the fate of a connection depend on its owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnerFinding {
    /// The chain and table of the rule.
    pub place: String,
    /// False if a condition on the way is not understood.
    pub applies: bool,
}

impl OwnerRules {
    /// Returns the first rule that may treat the connections to `destination` by their owner.
    pub fn find(&self, destination: &Destination) -> Option<OwnerFinding> {
        let tables = self.tables.iter();
        let mut tables = tables.filter(|it| it.is_ipv4 != Some(destination.address.is_ipv6()));
        tables.find_map(|table| {
            let mut hooks = table.chains.iter().filter(|(_, it)| it.filters_output());
            hooks.find_map(|(name, chain)| {
                let mut search = Search {
                    table,
                    destination,
                    owner_chain: None,
                    has_doubt: false,
                    steps: 0,
                };
                let is_found = match search.visit(name, 0) {
                    Outcome::Found => true,
                    Outcome::MayReturn => chain.drops_by_default && search.owner_chain.is_some(),
                    Outcome::Decided => false,
                };
                is_found.then(|| OwnerFinding {
                    place: printable(&format!(
                        "chain {} of table {}",
                        search.owner_chain.unwrap_or(name),
                        table.name
                    )),
                    applies: !search.has_doubt,
                })
            })
        })
    }
}

impl Chain {
    fn filters_output(&self) -> bool {
        self.hook == Some(Hook::Output) && !self.is_nat
    }
}

impl Rule {
    fn tests_owner(&self) -> bool {
        self.conditions.iter().any(|it| it.test == Test::Owner)
    }
}

impl Table {
    /// Returns the chains of the hooks for outgoing packets that lead to a test of the owner, or `None`
    /// if there are none, as on most hosts.
    pub fn owner_chains(&self) -> Option<Self> {
        let mut needed = BTreeSet::new();
        for (name, chain) in &self.chains {
            if chain.filters_output() && self.leads_to(name, Rule::tests_owner) {
                needed.extend(self.reachable_from(name).into_keys());
            }
        }
        let copy = |name: &&str| ((*name).to_owned(), self.chains[*name].clone());
        (!needed.is_empty()).then(|| Self {
            name: self.name.clone(),
            is_ipv4: self.is_ipv4,
            chains: needed.iter().map(copy).collect(),
        })
    }
}

/// What a chain does with the SYN.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// It may drop or mark the SYN after a test of the owner.
    Found,
    /// The SYN may go on after the chain.
    MayReturn,
    /// It certainly accepts or drops the SYN.
    Decided,
}

struct Search<'a> {
    table: &'a Table,
    destination: &'a Destination,
    /// The chain of the first test of the owner that the SYN may have met.
    owner_chain: Option<&'a str>,
    has_doubt: bool,
    steps: usize,
}

impl<'a> Search<'a> {
    fn visit(&mut self, name: &'a str, depth: usize) -> Outcome {
        // The outcome for the SYNs that an earlier rule may have taken out of the chain.
        let mut earlier = Outcome::Decided;
        let chain = self.table.chains.get(name);
        for rule in chain.into_iter().flat_map(|chain| &chain.rules) {
            self.steps += 1;
            if self.steps > STEPS_MAX || depth > DEPTH_MAX {
                self.has_doubt = true;
                return Outcome::Found;
            }
            let Some(is_understood) = self.compare(rule) else {
                continue;
            };
            self.has_doubt |= !is_understood;
            if rule.tests_owner() {
                self.owner_chain.get_or_insert(name);
            }
            let outcome = match &rule.effect {
                Effect::Drop | Effect::Mark(_) if self.owner_chain.is_some() => Outcome::Found,
                Effect::Change(_) | Effect::Mark(_) => continue,
                Effect::Accept | Effect::Drop => Outcome::Decided,
                Effect::Return => Outcome::MayReturn,
                Effect::Jump(target) | Effect::Goto(target) => self.visit(target, depth + 1),
            };
            match outcome {
                Outcome::Found => return outcome,
                Outcome::MayReturn if matches!(rule.effect, Effect::Jump(_)) => continue,
                Outcome::MayReturn => earlier = outcome,
                Outcome::Decided => {}
            }
            if is_understood && !rule.tests_owner() {
                return earlier;
            }
        }
        Outcome::MayReturn
    }

    /// Returns `None` if the rule matches for no owner, and otherwise whether its other conditions are
    /// understood.
    fn compare(&self, rule: &Rule) -> Option<bool> {
        let mut is_understood = true;
        for condition in rule.conditions.iter().filter(|it| it.test != Test::Owner) {
            match self.evaluate(&condition.test) {
                Some(result) if result == condition.is_negated => return None,
                Some(_) => {}
                None => is_understood = false,
            }
        }
        Some(is_understood)
    }

    /// Returns the result of a test for the SYN, or `None` if it is unknown.
    fn evaluate(&self, test: &Test) -> Option<bool> {
        let Destination { address, port, nic } = self.destination;
        Some(match (test, port) {
            // A program selects its source address, but a loopback address needs one of that kind.
            (Test::Address(End::Source, _), _) if !address.is_loopback() => return None,
            (Test::Unknown | Test::Owner, _) => return None,
            (Test::Constant(result), _) => *result,
            (Test::IsIpv4(is_ipv4), _) => address.is_ipv4() == *is_ipv4,
            (Test::Address(_, addresses), _) => addresses.contains(Ranges::number(*address)),
            (Test::Port(End::Destination, ports), Some(port)) => ports.contains((*port).into()),
            (Test::Port(_, ports), _) => has_most_ephemeral_ports(ports),
            (Test::IsLocal(end), _) => *end == End::Source || nic.as_deref()? == LOOPBACK_NIC,
            (Test::Nic(End::Source, _), _) => false,
            (Test::Nic(End::Destination, names), _) => matches_nic(names, nic.as_deref()?),
            (Test::State(states), _) => states.contains(&State::New),
            (Test::IsReply(is_reply), _) => !is_reply,
            (Test::Flags { mask, value }, _) => SYN & mask == *value,
            (Test::Mark { matches_unmarked }, _) => *matches_unmarked,
        })
    }
}
