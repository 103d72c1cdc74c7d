//! Reads `[peers]`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use toml::Spanned;

use super::credentials::file_reference;
use crate::base::name::ServiceName;
use crate::model::{ActiveBalancers, Peers, Vips};
use crate::parser::fields::Fields;
use crate::parser::problem::Problems;
use crate::parser::value;
use crate::parser::value::parse_path;

/// The settings of `[peers]`, with the position of the addresses.
pub(super) struct ParsedPeers {
    pub(super) peers: Peers,
    balancers: Vec<Spanned<IpAddr>>,
    active_span: Range<usize>,
}

pub(super) fn read(mut fields: Fields<'_>, vips: Vips) -> Option<ParsedPeers> {
    let span = fields.span().clone();
    let example = "balancers = [\"ADDRESS\", \"ADDRESS\"]";
    let balancers_span = fields
        .required_value("balancers", example)
        .map(Spanned::span);
    let balancers = fields.read_list("balancers", value::address);
    let key_file = fields.read_required("key_file", "key_file = \"FILE\"", parse_path);
    let active = fields.read_spanned("active", value::word);
    fields.report_unknown_keys();
    if vips == Vips::Managed {
        let reason = "[peers] needs vips = \"external\", so that only one balancer has the VIPs; \
                      add it at the top of the file";
        fields.report(&span, reason);
    }
    let distinct: BTreeSet<&IpAddr> = balancers.iter().map(Spanned::get_ref).collect();
    if distinct.len() != 2 || balancers.len() != 2 {
        let reason = "balancers: needs exactly two different addresses; write one address of each \
                      balancer";
        if let Some(span) = balancers_span {
            fields.report(&span, reason);
        }
        return None;
    }
    Some(ParsedPeers {
        peers: Peers {
            balancers: balancers.iter().map(|address| *address.get_ref()).collect(),
            key_file: file_reference(key_file?),
            active: active
                .as_ref()
                .map(|active| *active.get_ref())
                .unwrap_or_default(),
        },
        balancers,
        active_span: active.map_or_else(|| 0..0, |active| active.span()),
    })
}

impl ParsedPeers {
    /// Reports an address in `balancers` that is a VIP. A VIP moves, so it identifies no balancer.
    pub(super) fn check(
        &self,
        listeners: &BTreeMap<SocketAddr, &ServiceName>,
        problems: &Problems,
    ) {
        for address in &self.balancers {
            let ip = *address.get_ref();
            if let Some((_, service)) = listeners.iter().find(|(listen, _)| listen.ip() == ip) {
                let reason = format!(
                    "balancers: {ip} is the VIP of service \"{service}\"; write an address that \
                     the balancer always has"
                );
                problems.report(&address.span(), reason);
            }
        }
    }

    /// Reports a problem if both balancers of a pair are active and source addresses are missing.
    /// Each balancer needs its own source addresses, because replies to a shared address could
    /// reach either balancer during a handshake.
    pub(super) fn check_sources(
        &self,
        sources: &[Spanned<IpAddr>],
        listeners: &BTreeMap<SocketAddr, &ServiceName>,
        problems: &Problems,
    ) {
        if self.peers.active == ActiveBalancers::One {
            return;
        }
        let v4 = sources.iter().filter(|source| source.get_ref().is_ipv4());
        if sources.is_empty() || !sources.len().is_multiple_of(2) || !v4.count().is_multiple_of(2) {
            let reason = "active: each balancer needs its own source address; in [snat], set \
                          addresses = [\"FOR_BALANCER_1\", \"FOR_BALANCER_2\"], with such a pair \
                          for each address family";
            problems.report(&self.active_span, reason);
        }
        for source in sources {
            let ip = *source.get_ref();
            if let Some((_, service)) = listeners.iter().find(|(listen, _)| listen.ip() == ip) {
                let reason = format!(
                    "addresses: {ip} is the VIP of service \"{service}\", and both balancers of \
                     [peers] have it; write another address"
                );
                problems.report(&source.span(), reason);
            }
        }
    }
}
