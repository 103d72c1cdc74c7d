//! The global variables of the kernel object, which are set before it is loaded. The verifier knows
//! the values of most of them, and removes the code for other values.

use std::path::Path;
use std::slice;

use aya::EbpfLoader;
use aya::util::KernelVersion;
use lb_common::policy::connect::ResetScope;
use lb_common::tables::event::Urgency;
use lb_common::tables::features::FeatureSet;
use lb_common::tables::layout::bytes_of;
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_config::{Config, Hook};
use lb_host::network::hook::is_bridge;

use super::attach::AttachContext;
use super::loader::new_loader;
use super::unused_code::without_unused_code;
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
    reset_scope: [u8; 8],
    has_sources: u32,
    reports_ordinary_events: u8,
    has_peer: u8,
    obeys_firewall: u8,
    tc_follows_xdp: u8,
    lookup_has_nic: u8,
    has_bridge: u8,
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
            reset_scope: cgroup
                .map_or(ResetScope::ALL, |cgroup| cgroup.reset_scope)
                .to_bytes(),
            has_sources: may_have_sources(pins)?.into(),
            reports_ordinary_events: events::is_subscribed(Urgency::Ordinary).into(),
            has_peer: config.peers.is_some().into(),
            obeys_firewall: config.obeys_firewall().into(),
            tc_follows_xdp: (config.obeys_firewall() && hook != Hook::Tc).into(),
            lookup_has_nic: KernelVersion::current()
                .is_ok_and(|version| version >= KernelVersion::new(5, 17, 0))
                .into(),
            has_bridge: config.interfaces.iter().any(|nic| is_bridge(nic)).into(),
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

    /// Returns the name and the value of each variable.
    fn variables(&self) -> [(&'static str, &[u8]); 16] {
        [
            ("LOADED_FEATURES", bytes_of(&self.features)),
            ("ADMITS", slice::from_ref(&self.admits)),
            (
                "KEEP_PARTIAL_CHECKSUMS",
                slice::from_ref(&self.keeps_partial_checksums),
            ),
            ("CONNECTIONS_MAX", bytes_of(&self.connections_max)),
            ("HAS_TOTAL_LIMIT", slice::from_ref(&self.has_total_limit)),
            (
                "HOST_NETWORK_ONLY",
                slice::from_ref(&self.host_network_only),
            ),
            ("RESET_SCOPE", &self.reset_scope),
            ("HAS_SOURCES", bytes_of(&self.has_sources)),
            (
                "REPORT_ORDINARY_EVENTS",
                slice::from_ref(&self.reports_ordinary_events),
            ),
            ("HAS_PEER", slice::from_ref(&self.has_peer)),
            ("OBEYS_FIREWALL", slice::from_ref(&self.obeys_firewall)),
            ("TC_FOLLOWS_XDP", slice::from_ref(&self.tc_follows_xdp)),
            ("LOOKUP_HAS_NIC", slice::from_ref(&self.lookup_has_nic)),
            ("HAS_BRIDGE", slice::from_ref(&self.has_bridge)),
            ("FLOWS_BEFORE", slice::from_ref(&self.has_old_maps)),
            ("BARE_BUCKETS", slice::from_ref(&self.has_bare_buckets)),
        ]
    }

    /// Returns the kernel object for these settings. Only the programs that are wanted can be loaded
    /// from it.
    pub(super) fn object(&self, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<u8>, OpenError> {
        let mut object = without_unused_code(lb_object::LB, &self.variables(), is_wanted)
            .ok_or(OpenError::UnreadableCode)?;
        if self.has_bare_buckets != 0 {
            old_flows::define_bare_buckets(&mut object).ok_or(OpenError::UnreadableCode)?;
        }
        Ok(object)
    }

    /// Returns a loader that sets the variables.
    pub(super) fn loader(&self) -> EbpfLoader<'_> {
        let mut loader = new_loader();
        for (name, value) in self.variables() {
            loader.override_global(name, value, true);
        }
        loader
    }
}

fn may_have_sources(pins: &Path) -> Result<bool, OpenError> {
    Ok(sources::may_have_entries::<Ipv4>(pins)? || sources::may_have_entries::<Ipv6>(pins)?)
}

#[cfg(test)]
mod endurance {
    use std::env;

    use super::*;
    use crate::load::{check_privileges, object};
    use crate::tables::Family as _;

    /// Returns settings with a flag for each bit.
    fn settings(bits: u64) -> Settings {
        let flag = |number: u32| (bits >> number) as u8 & 1;
        let features = [
            FeatureSet::IPV4,
            FeatureSet::IPV6,
            FeatureSet::SOURCE_LIMITS,
            FeatureSet::AFFINITY,
            FeatureSet::PROXY_HEADER,
            FeatureSet::CONNECTION_LOG,
            FeatureSet::TUNNELS,
        ];
        let add = |set: FeatureSet, (number, feature)| set.with(feature, flag(number) != 0);
        Settings {
            features: (0..).zip(features).fold(FeatureSet::NONE, add),
            admits: flag(7),
            keeps_partial_checksums: flag(8),
            connections_max: 1000,
            has_total_limit: flag(9),
            host_network_only: flag(10),
            reset_scope: ResetScope::only(flag(20).into()).to_bytes(),
            has_sources: flag(11).into(),
            reports_ordinary_events: flag(12),
            has_peer: flag(13),
            obeys_firewall: flag(14),
            tc_follows_xdp: flag(15),
            lookup_has_nic: flag(18),
            has_bridge: flag(19),
            has_old_maps: flag(16),
            has_bare_buckets: flag(17),
        }
    }

    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn the_verifier_reaches_no_removed_code_with_any_settings() {
        if check_privileges().is_err() {
            assert!(env::var_os("CI").is_none(), "this test requires root");
            return eprintln!("SKIPPED: this test requires root");
        }
        let random = (1..=12).map(|number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40);
        for settings in random.flat_map(|bits| [bits, !bits]).map(settings) {
            let mut loader = settings.loader();
            for name in [Ipv4::FLOW_LINES, Ipv6::FLOW_LINES] {
                loader.map_max_entries(name, object::MIN_ENTRIES);
            }
            let mut ebpf = loader.load(&settings.object(|_| true).unwrap()).unwrap();
            let result = object::load_programs_if(&mut ebpf, |_| true);
            assert!(result.is_ok(), "{settings:?}: {result:?}");
        }
    }
}
