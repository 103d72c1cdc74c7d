//! Counts the connections that the proxy has taken for the kernel path, by their reason.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use aya::maps::{HashMap, MapData};
use lb_api::{Concern, Urgency};
use lb_common::tables::firewall::{Detour, JudgedSyn, Stage};
use lb_common::tables::flow::FlowKey;
use lb_common::wire::addr::{Ipv6, Port};
use parking_lot::Mutex;

use crate::load::{Datapath, OpenError};
use crate::tables::mapped_address;

/// The reasons in the kernel's table, and their counts since the start of the agent.
#[derive(Debug)]
pub struct Detours {
    syns: HashMap<MapData, FlowKey<Ipv6>, JudgedSyn>,
    counts: Mutex<BTreeMap<Detour, u64>>,
}

impl Detours {
    /// Returns `None` if `datapath` bypasses the firewall.
    ///
    /// # Errors
    /// No file descriptor is free.
    pub fn open(datapath: &Datapath) -> Result<Option<Self>, OpenError> {
        let open = || {
            let (syns, counts) = (datapath.reopen_typed_map("JUDGED_SYNS")?, Mutex::default());
            Ok(Self { syns, counts })
        };
        datapath.obeys_firewall().then(open).transpose()
    }

    /// Returns why the listener has answered a client, unless the entry was evicted.
    pub(super) fn of(&self, client: SocketAddr, listen: SocketAddr) -> Option<Detour> {
        let key = FlowKey {
            source: mapped_address(client.ip()),
            destination: mapped_address(listen.ip()),
            source_port: Port::new(client.port()),
            destination_port: Port::new(listen.port()),
        };
        let syn = self.syns.get(&key, 0).ok()?;
        (syn.stage == Stage::PROXIED).then_some(syn.detour)
    }

    /// Returns true if the proxy has accepted a connection for this reason.
    pub(super) fn has_served(&self, detour: Detour) -> bool {
        self.counts.lock().contains_key(&detour)
    }

    /// Counts a connection that the proxy has accepted. If its service `proxies_local_clients`, they
    /// make no detour, and do not count.
    pub fn count(&self, client: SocketAddr, listen: SocketAddr, proxies_local_clients: bool) {
        let detour = self.of(client, listen).unwrap_or(Detour::NONE);
        if detour == Detour::LOCAL && proxies_local_clients {
            return;
        }
        *self.counts.lock().entry(detour).or_default() += 1;
    }

    /// Returns a message if the proxy has stepped in.
    pub fn concern(&self) -> Option<Concern> {
        let counts = self.counts.lock();
        let reasons = counts.iter().map(|(&detour, count)| {
            let reason = match detour {
                Detour::DELAYED => "delayed by the host, as by NFQUEUE or a shaper",
                Detour::REDIRECTED => "redirected by a NAT rule of the host, or to an address that the tables lack",
                Detour::OTHER_NIC => "from an interface without the kernel program",
                Detour::LOCAL => "from this host",
                Detour::NULL_ROUTE => "from a network with an IPsec policy, a rule that changes packets, or a null route",
                _ => "for an unknown reason",
            };
            format!("{count} {reason}")
        });
        let reasons = reasons.collect::<Vec<_>>().join("; ");
        (!counts.is_empty()).then(|| Concern {
            urgency: Urgency::Note,
            what: format!("Connections took the proxy instead of the kernel path: {reasons}."),
            mend: "They are slower, and end if the agent crashes.".to_owned(),
            manual: "reference/proxy.md#clients-that-the-kernel-path-cannot-take".to_owned(),
        })
    }
}
