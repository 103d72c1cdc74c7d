//! The global variables of the kernel object, which are set before it is loaded. The verifier knows
//! the values of most of them, and removes the code for other values.

use std::path::Path;

use aya::EbpfLoader;
use lb_common::tables::event::Urgency;
use lb_common::tables::features::FeatureSet;
use lb_common::tables::log::LogSampling;
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_config::{Config, Hook};

use super::attach::AttachContext;
use super::loader::new_loader;
use super::unused_code::{REPLACEMENT, Usage, without_unused_calls};
use super::{OpenError, old_flows, sources};
use crate::events;

/// The values of the variables, which are described in `lb-ebpf`. A `u8` is a flag.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    features: FeatureSet,
    admits: u8,
    keeps_partial_checksums: u8,
    pub(super) connections_max: u32,
    has_total_limit: u8,
    host_network_only: u8,
    has_sources: u32,
    reports_ordinary_events: u8,
    has_peer: u8,
    obeys_firewall: u8,
    tc_follows_xdp: u8,
    logged: LogSampling,
    has_old_maps: u8,
    has_bare_buckets: u8,
}

impl Settings {
    /// Returns the settings for the programs that are attached.
    pub(super) fn new(
        context: AttachContext<'_>,
        hook: Hook,
        config: &Config,
        features: FeatureSet,
    ) -> Result<Self, OpenError> {
        let AttachContext { pins, cgroup, .. } = context;
        Ok(Self {
            features,
            admits: 0,
            keeps_partial_checksums: (hook != Hook::XdpNative).into(),
            connections_max: config.limits.open_connections(),
            has_total_limit: config.limits.max_connections.is_some().into(),
            host_network_only: cgroup.is_some_and(|cgroup| cgroup.host_network_only).into(),
            has_sources: may_have_sources(pins)?.into(),
            reports_ordinary_events: events::is_subscribed(Urgency::Ordinary).into(),
            has_peer: config.peers.is_some().into(),
            obeys_firewall: config.obeys_firewall().into(),
            tc_follows_xdp: (config.obeys_firewall() && hook != Hook::Tc).into(),
            logged: config.log.log_filter(),
            has_old_maps: old_flows::pinned_old_maps(pins).next().is_some().into(),
            has_bare_buckets: old_flows::has_bare_buckets(pins).into(),
        })
    }

    /// Returns the settings for a copy of the programs that the agent runs on frames of its own.
    /// `admits` is true for the copy that admits connections from the queue.
    pub(super) fn for_stored_frames(self, admits: bool) -> Self {
        Self {
            features: self.features.without(FeatureSet::CONNECTION_LOG),
            admits: admits.into(),
            keeps_partial_checksums: 0,
            // The attached programs can add entries at any time, and only set their own flag.
            has_sources: 1,
            reports_ordinary_events: 0,
            // The firewall has accepted a SYN before it is stored.
            obeys_firewall: 0,
            ..self
        }
    }

    /// Returns the kernel object for these settings.
    pub(super) fn object(&self) -> Result<Vec<u8>, OpenError> {
        let usage = Usage {
            features: self.features,
            has_peers: self.has_peer != 0,
            has_only_syns: self.admits != 0,
        };
        without_unused_calls(lb_object::LB, usage).ok_or(OpenError::Missing(REPLACEMENT))
    }

    /// Returns a loader that sets the variables.
    pub(super) fn loader(&self) -> EbpfLoader<'_> {
        let mut loader = new_loader();
        loader
            .override_global("LOADED_FEATURES", &self.features, true)
            .override_global("ADMITS", &self.admits, true)
            .override_global(
                "KEEP_PARTIAL_CHECKSUMS",
                &self.keeps_partial_checksums,
                true,
            )
            .override_global("CONNECTIONS_MAX", &self.connections_max, true)
            .override_global("HAS_TOTAL_LIMIT", &self.has_total_limit, true)
            .override_global("HOST_NETWORK_ONLY", &self.host_network_only, true)
            .override_global("HAS_SOURCES", &self.has_sources, true)
            .override_global(
                "REPORT_ORDINARY_EVENTS",
                &self.reports_ordinary_events,
                true,
            )
            .override_global("HAS_PEER", &self.has_peer, true)
            .override_global("OBEYS_FIREWALL", &self.obeys_firewall, true)
            .override_global("TC_FOLLOWS_XDP", &self.tc_follows_xdp, true)
            .override_global("LOGGED", &self.logged, true)
            .override_global("FLOWS_BEFORE", &self.has_old_maps, true)
            .override_global("BARE_BUCKETS", &self.has_bare_buckets, true);
        loader
    }
}

fn may_have_sources(pins: &Path) -> Result<bool, OpenError> {
    Ok(sources::may_have_entries::<Ipv4>(pins)? || sources::may_have_entries::<Ipv6>(pins)?)
}
