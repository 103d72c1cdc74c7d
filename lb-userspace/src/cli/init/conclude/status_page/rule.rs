//! Finds the rule that tells the leader's answer from the other answers.

use std::cmp::Reverse;

use lb_config::Sender;
use toml::{Table, toml};

use super::claims::{self, Claim, Kind, UnclearAddress};
use super::fields::Field;
use super::replicas::{self, follower_status_key, follower_statuses, is_server_error};
use super::vocabulary::{
    DENIAL, FALSE, HEALTH_PATH, LEADER_PATH, PEER_KEY, ROLE_KEY, STATIC_KEY, TERM_KEY,
};

/// What the nodes have answered at `path`.
pub(super) struct Observation<'a> {
    pub path: &'a str,
    /// One for each node that has answered.
    pub statuses: &'a [u16],
    pub bodies: &'a [&'a [u8]],
    pub fields: &'a [Field],
    /// The nodes that have answered, and then the other servers.
    pub servers: &'a [Sender],
    /// The nodes that answer `/replica` with status 200.
    pub replicas: &'a [usize],
    /// True if a node answers a path that it cannot know with status 200.
    pub passes_any_path: bool,
    /// True if a node answers with an error, and shows in another way that it is not ready.
    pub has_loading_node: bool,
}

/// How the nodes report their roles.
#[derive(Debug)]
pub(super) struct Rule<'a> {
    /// The node that leads now.
    pub leader: usize,
    /// The table `role` of the pool.
    pub keys: Table,
    /// The value of `check.last_resort`.
    pub last_resort: Option<Table>,
    /// The fields that `keys` refers to.
    pub fields: Vec<&'a Field>,
    /// True if each node that does not lead counts as a replica.
    pub hides_cut_off: bool,
}

/// Why there is no rule.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unclear {
    #[error("no answer shows a leader in a way that lb knows. During an election, try again")]
    NoLeader,
    #[error("the answers disagree about the leader. During an election, try again")]
    Contradiction,
    #[error(
        "only one node passes this path, but its name suggests readiness, which the followers may \
         reach later. Name a page that shows the role"
    )]
    Readiness,
    #[error(
        "only one node passes this path, but the others are not ready, and may pass it later. Try \
         again when they are"
    )]
    Loading,
    #[error(
        "the page only has the leader's address, and that could mean two of the servers, because \
         they share a host. Name a page on which each node describes itself"
    )]
    SharedHost,
    #[error(
        "the page only has the leader's address, and no server has that host. Name all servers in \
         the URL, as the page does"
    )]
    UnknownHost,
}

/// Returns the rule for these answers.
pub(super) fn find<'a>(seen: &Observation<'a>) -> Result<Rule<'a>, Unclear> {
    let nodes = 0..seen.statuses.len();
    let passing = Vec::from_iter(nodes.filter(|&node| seen.statuses[node] == 200));
    if passing.is_empty() {
        return Err(Unclear::NoLeader);
    }
    let own_fields = seen
        .fields
        .iter()
        .filter(|field| !PEER_KEY.contains(&field.keys));
    let own_fields = Vec::from_iter(own_fields);
    let mut current = own_fields.clone();
    current.retain(|field| !STATIC_KEY.contains(&field.keys));

    let mut claims = claims::find(seen.path, &current, &own_fields, &passing);
    if claims.is_empty() {
        match claims::by_address(seen.path, &current, seen.servers) {
            Ok(claim) => claims.extend(claim),
            // The status may still show the leader.
            Err(_) if passing.len() == 1 => {}
            Err(UnclearAddress::SharedHost) => return Err(Unclear::SharedHost),
            Err(UnclearAddress::UnknownHost) => return Err(Unclear::UnknownHost),
        }
    }
    let mut rule = match (claims.first(), &passing[..]) {
        (None, &[leader]) => by_status(seen, leader)?,
        (None, _) => return Err(Unclear::NoLeader),
        (Some(claim), &[leader]) if is_status_deliberate(seen) && !seen.has_loading_node => {
            by_status_and_claim(seen, claim, leader)
        }
        (Some(claim), _) => by_claim(seen, claim, &current, &own_fields),
    };
    let has_rival = claims.iter().any(|claim| claim.nodes != [rule.leader]);
    if has_rival || current.iter().any(|field| denies(field, rule.leader)) {
        return Err(Unclear::Contradiction);
    }
    if let Some(field) = find_term(&current, rule.leader)
        && let Some(extractor) = field.place.number_extractor()
    {
        rule.keys.insert("term".to_owned(), extractor);
        rule.fields.push(field);
    }
    Ok(rule)
}

/// Returns true if the followers' status is meant to show their role. Otherwise, they may only have it
/// while they load their data.
fn is_status_deliberate(seen: &Observation<'_>) -> bool {
    let is_no_failure = |&status: &u16| status != 200 && !is_server_error(status);
    LEADER_PATH.contains(seen.path) || seen.statuses.iter().any(is_no_failure)
}

/// Returns the rule for a page that only differs in its status.
fn by_status<'a>(seen: &Observation<'a>, leader: usize) -> Result<Rule<'a>, Unclear> {
    let path = seen.path;
    if !is_status_deliberate(seen) {
        if HEALTH_PATH.contains(path) {
            return Err(Unclear::Readiness);
        }
        if seen.has_loading_node {
            return Err(Unclear::Loading);
        }
    }
    let mut keys = toml! { leader = path };
    let has_replica_path = seen.replicas.iter().any(|&node| node != leader);
    if !has_replica_path {
        keys.insert("replica".to_owned(), false.into());
        keys.extend(follower_status_key(&follower_statuses(
            seen.statuses,
            false,
        )));
    }
    Ok(Rule {
        leader,
        keys,
        last_resort: None,
        fields: Vec::new(),
        hides_cut_off: !has_replica_path,
    })
}

/// Returns the rule for a page whose status and body both show the leader. It needs both, so the writes
/// stay with the leader if the followers later answer with status 200.
fn by_status_and_claim<'a>(seen: &Observation<'a>, claim: &Claim<'a>, leader: usize) -> Rule<'a> {
    let mut rule = Rule::with_own_page(seen.path, claim);
    rule.leader = leader;
    if !has_replica_path(seen, leader) {
        let mut statuses = follower_statuses(seen.statuses, false);
        statuses.insert(0, 200);
        rule.keys.insert("replica".to_owned(), false.into());
        rule.keys.extend(follower_status_key(&statuses));
        rule.hides_cut_off = true;
    }
    rule
}

/// Returns the rule for a page whose body shows the leader.
fn by_claim<'a>(
    seen: &Observation<'a>,
    claim: &Claim<'a>,
    current: &[&'a Field],
    all: &[&'a Field],
) -> Rule<'a> {
    let (path, leader) = (seen.path, claim.nodes[0]);
    let by_word = replicas::by_word(claim, current, all, seen.bodies);
    if by_word.is_none() && seen.statuses[leader] == 200 && has_replica_path(seen, leader) {
        return Rule::with_own_page(path, claim);
    }
    let condition = leader_condition(claim);
    let test = by_word.or_else(|| replicas::by_named_leader(claim, &condition, current, all));
    let mut rule = Rule::new(claim, toml! { path = path leader = condition });
    match test {
        Some(test) => {
            rule.keys
                .insert("replica".to_owned(), test.condition.into());
            rule.last_resort = test.last_resort;
            rule.fields.extend(test.further_field);
        }
        None => rule.hides_cut_off = true,
    }
    rule.keys.extend(follower_status_key(&[200]));
    rule.add_names(claim);
    rule
}

/// Returns true if a follower passes `/replica`. A server that shows one page at all paths does, too.
fn has_replica_path(seen: &Observation<'_>, leader: usize) -> bool {
    !seen.passes_any_path && seen.replicas.iter().any(|&node| node != leader)
}

impl<'a> Rule<'a> {
    fn new(claim: &Claim<'a>, keys: Table) -> Self {
        Self {
            leader: claim.nodes[0],
            keys,
            last_resort: None,
            fields: vec![claim.field],
            hides_cut_off: false,
        }
    }

    /// Returns the rule with which the leader needs status 200 and its claim, and a replica `/replica`.
    fn with_own_page(path: &str, claim: &Claim<'a>) -> Self {
        let mut leader = toml! { path = path };
        leader.extend(leader_condition(claim));
        let mut rule = Self::new(claim, toml! { leader = leader });
        rule.add_names(claim);
        rule
    }

    /// Tells the agent where the nodes name themselves and their leader.
    fn add_names(&mut self, claim: &Claim<'a>) {
        if let Kind::Name { own } = claim.kind {
            self.fields.push(own);
            let (named, own) = (claim.field.place.name(), own.place.name());
            self.keys.extend(toml! { node = own leader_node = named });
        }
    }
}

fn leader_condition(claim: &Claim<'_>) -> Table {
    let place = &claim.field.place;
    let (key, value) = match claim.kind {
        Kind::Word | Kind::Flag => {
            return place.condition(claim.field.value(claim.nodes[0]).as_slice());
        }
        Kind::Name { own } => ("same_as", own.place.name()),
        Kind::Address { has_port: true } => ("is", "own-address"),
        Kind::Address { has_port: false } => ("is", "own-host"),
    };
    let mut condition = place.selector();
    condition.insert(key.to_owned(), value.into());
    condition
}

/// Returns true if `node` says in this field that it does not lead.
fn denies(field: &Field, node: usize) -> bool {
    let value = field.value(node).unwrap_or_default();
    let is_flag = field.keys.ends_with("isleader") || field.keys == "/leader";
    ROLE_KEY.contains(&field.keys) && DENIAL.contains(value) || is_flag && FALSE.contains(value)
}

/// Returns the field with the current term. Any other term on a page is lower or equal.
fn find_term<'a>(fields: &[&'a Field], leader: usize) -> Option<&'a Field> {
    let candidates = fields.iter().filter(|field| TERM_KEY.contains(&field.keys));
    let terms = candidates.filter_map(|&field| {
        // Metrics write an integer as 7.0 or 1.2e+06.
        let term = field.value(leader)?.parse::<f64>().ok()?;
        (term >= 0.0 && term.fract() == 0.0).then_some((term as u64, field))
    });
    let (_, field) =
        terms.min_by_key(|&(term, field)| (Reverse(term), !field.keys.contains("current")))?;
    Some(field)
}
