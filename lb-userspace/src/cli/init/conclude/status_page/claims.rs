//! Finds the fields by which nodes claim to lead.

use std::collections::BTreeSet;

use lb_config::{NamedAddress, Sender};

use super::fields::{Field, Place};
use super::vocabulary::{
    ACTIVE, ADDRESS_KEY, FLAG_KEY, FOLLOWER, LEADER, LEADER_ADDRESS_KEY, LEADER_NAME_KEY,
    LEADER_NAME_TEXT_KEY, LEADER_PATH, LEARNER, OTHER_ROLE, OWN_NAME_KEY, PEER_KEY, QUESTION_KEY,
    ROLE_KEY, TRUE, VOTE_KEY,
};

/// A field by which some nodes claim to lead.
pub(super) struct Claim<'a> {
    pub field: &'a Field,
    pub kind: Kind<'a>,
    pub nodes: Vec<usize>,
}

#[derive(Clone, Copy)]
pub(super) enum Kind<'a> {
    Word,
    Flag,
    /// The field has the leader's name, and `own` the name of the node that answers.
    Name {
        own: &'a Field,
    },
    /// The field has the leader's host. If `has_port`, it also has a port that `lb` knows.
    Address {
        has_port: bool,
    },
}

/// A field has the leader's host, but `lb` cannot tell which server that is.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum UnclearAddress {
    SharedHost,
    UnknownHost,
}

/// Returns the claims in the `current` fields, the most explicit one first.
pub(super) fn find<'a>(
    path: &str,
    current: &[&'a Field],
    all: &[&'a Field],
    passing: &[usize],
) -> Vec<Claim<'a>> {
    let mut claims = Vec::from_iter(
        current
            .iter()
            .filter_map(|field| claim_by_word(field, passing)),
    );
    claims.extend(
        current
            .iter()
            .filter_map(|field| claim_by_flag(path, field)),
    );
    let mut own_names = all.to_vec();
    own_names.retain(|field| is_own_name(field) && is_unique(field, passing));
    for field in current.iter().filter(|field| is_leader_name(field)) {
        claims.extend(own_names.iter().filter_map(|own| claim_by_name(field, own)));
    }
    // What all nodes say is no role: they may all be "master" servers.
    let is_common = |claim: &Claim<'_>| {
        claim.nodes.len() > 1 && passing.iter().all(|node| claim.nodes.contains(node))
    };
    claims.retain(|claim| !claim.nodes.is_empty() && !is_common(claim));
    claims.sort_by_key(|claim| {
        let value = claim.field.value(claim.nodes[0]).unwrap_or_default();
        // Beside Raft's own word, "primary" may be a fixed label.
        let may_be_label =
            !claim.field.keys.contains("lead") && !value.to_lowercase().contains("lead");
        // Unlike an ID, the address of the next leader may be written in two ways.
        let is_address = claim.field.keys.contains("addr");
        (may_be_label, is_address)
    });
    claims
}

fn claim_by_word<'a>(field: &'a Field, passing: &[usize]) -> Option<Claim<'a>> {
    let is_role = |word: &str| {
        [&FOLLOWER, &LEARNER, &OTHER_ROLE]
            .iter()
            .any(|role| role.contains(word))
    };
    let has_other_roles = !field.nodes_with(is_role).is_empty();
    // Hosts can have the names "primary" and "replica".
    let is_name = ["name", "host", "id"]
        .iter()
        .any(|end| field.keys.ends_with(end));
    let has_roles = ROLE_KEY.contains(&field.keys) || has_other_roles && !is_name;
    // A nested field that some nodes lack may describe a peer.
    let is_at_top = field.is_json() && field.depth() == 1;
    let is_own = is_at_top || passing.iter().all(|&node| field.value(node).is_some());
    (has_roles && is_own).then(|| Claim {
        field,
        kind: Kind::Word,
        nodes: field
            .nodes_with(|word| LEADER.contains(word) || has_other_roles && ACTIVE.contains(word)),
    })
}

fn claim_by_flag<'a>(path: &str, field: &'a Field) -> Option<Claim<'a>> {
    let key = match field.place {
        Place::Body => path.split('?').next()?,
        _ => &field.keys,
    };
    let is_question = QUESTION_KEY.contains(key);
    let is_true = |value: &str| TRUE.contains(value) || is_question && matches!(value, "1" | "1.0");
    (is_question || FLAG_KEY.contains(key)).then(|| Claim {
        field,
        kind: Kind::Flag,
        nodes: field.nodes_with(is_true),
    })
}

fn claim_by_name<'a>(field: &'a Field, own: &'a Field) -> Option<Claim<'a>> {
    let mut nodes = own.nodes_with(|_| true);
    nodes.retain(|&node| field.value(node) == own.value(node));
    let has_follower =
        |&node: &usize| field.nodes_with(|name| Some(name) == own.value(node)).len() > 1;
    let kind = Kind::Name { own };
    // Followers that still load their data may send no page at all.
    let is_only_page = own.nodes_with(|_| true).len() == 1 && field.nodes_with(|_| true).len() == 1;
    (is_only_page || nodes.iter().any(has_follower)).then_some(Claim { field, kind, nodes })
}

/// Returns true if the field seems to have the name of the leader.
pub(super) fn is_leader_name(field: &Field) -> bool {
    field.is_json() && LEADER_NAME_KEY.contains(&field.keys) && !VOTE_KEY.contains(&field.keys)
}

/// Returns true if the field seems to have the name of the node that answers.
pub(super) fn is_own_name(field: &Field) -> bool {
    let is_of_other_node = [&LEADER_NAME_KEY, &PEER_KEY, &VOTE_KEY]
        .iter()
        .any(|key| key.contains(&field.keys));
    field.is_json() && OWN_NAME_KEY.contains(&field.keys) && !is_of_other_node
}

/// Returns true if each of these nodes has another value.
fn is_unique(field: &Field, nodes: &[usize]) -> bool {
    let values = BTreeSet::from_iter(nodes.iter().filter_map(|&node| field.value(node)));
    values.len() == nodes.len()
}

/// Returns the claim in a field with the leader's address. `servers` has the nodes that have answered,
/// and then the other servers.
pub(super) fn by_address<'a>(
    path: &str,
    fields: &[&'a Field],
    servers: &[Sender],
) -> Result<Option<Claim<'a>>, UnclearAddress> {
    let candidates = fields.iter().filter(|field| is_leader_address(path, field));
    let (mut by_host, mut problem) = (None, None);
    for field in candidates {
        match claim_by_address(field, servers) {
            // With the port, the rule stays right if another server joins the host.
            Ok(Some(
                claim @ Claim {
                    kind: Kind::Address { has_port: true },
                    ..
                },
            )) => {
                return Ok(Some(claim));
            }
            Ok(claim) => by_host = by_host.or(claim),
            Err(why) => problem = problem.or(Some(why)),
        }
    }
    match (by_host, problem) {
        (None, Some(why)) => Err(why),
        (claim, _) => Ok(claim),
    }
}

/// Returns true if the field seems to have the address of the leader.
pub(super) fn is_leader_address(path: &str, field: &Field) -> bool {
    match field.place {
        Place::Body => LEADER_PATH.contains(path),
        Place::Text { .. } => LEADER_NAME_TEXT_KEY.contains(&field.keys),
        Place::Pointer(_) | Place::Label { .. } => {
            let names_leader =
                LEADER_ADDRESS_KEY.contains(&field.keys) && !VOTE_KEY.contains(&field.keys);
            // At a path such as /leader, an address that differs is that of each node itself.
            let describes_leader =
                LEADER_PATH.contains(path) && ADDRESS_KEY.contains(&field.keys) && !field.differs();
            names_leader || describes_leader
        }
    }
}

fn claim_by_address<'a>(
    field: &'a Field,
    servers: &[Sender],
) -> Result<Option<Claim<'a>>, UnclearAddress> {
    // The body may be a string of JSON.
    let named_by = |node: usize| NamedAddress::parse(field.value(node)?.trim_matches('"'));
    let Some(named) = (0..field.values.len()).find_map(named_by) else {
        return Ok(None);
    };
    let count = |test: fn(&Sender, &NamedAddress) -> bool| {
        servers.iter().filter(|server| test(server, &named)).count()
    };
    let has_port = count(Sender::has_address) == 1;
    // The next leader may be on any of the hosts.
    let hosts = BTreeSet::from_iter(servers.iter().map(|server| server.ip));
    let share_hosts = hosts.len() < servers.len();
    match count(Sender::has_host) {
        0 if named.is_unmistakable() => return Err(UnclearAddress::UnknownHost),
        0 => return Ok(None),
        count if !has_port && (count > 1 || share_hosts) => return Err(UnclearAddress::SharedHost),
        _ => {}
    }
    let is_own = if has_port {
        Sender::has_address
    } else {
        Sender::has_host
    };
    let names_itself =
        |&node: &usize| named_by(node).is_some_and(|named| is_own(&servers[node], &named));
    let nodes = Vec::from_iter((0..field.values.len()).filter(names_itself));
    let kind = Kind::Address { has_port };
    Ok((!nodes.is_empty()).then_some(Claim { field, kind, nodes }))
}
