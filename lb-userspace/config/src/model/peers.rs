//! `[peers]`: balancers that replicate their connections.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use optfield::optfield;
use serde::Serialize;

use super::FileReference;
use crate::words;

/// The balancers. All use the same configuration file.
#[optfield(pub PeerKeys, doc = "The keys that a file sets.", attrs = add(derive(Default)), field_doc, field_attrs)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Peers {
    /// One address of each balancer. Each balancer finds out which of them is its own.
    pub balancers: Vec<IpAddr>,
    /// The file with the secret that the balancers share.
    pub key_file: FileReference,
    /// Which balancers forward packets.
    pub active: ActiveBalancers,
    /// How new connections reach a server on the host of another balancer.
    pub delivery: Delivery,
}

words! {
    /// How new connections reach a server on the host of another balancer, in `nat` mode.
    #[derive(Default)]
    pub enum Delivery {
        /// Like any other server.
        #[default]
        Nat = "nat",
        /// Through the balancer on that host, so that the server sees the client's address.
        Direct = "direct",
    }
}

words! {
    /// Which balancers forward packets.
    #[derive(Default)]
    pub enum ActiveBalancers {
        /// Only the balancer that has the VIPs. The VIPs may move at any time.
        #[default]
        One = "one",
        /// All. A router distributes the connections, and may move them.
        Both = "both",
    }
}

impl Peers {
    /// How many balancers there can be. Each one reports its connections to each other one.
    pub const COUNT: RangeInclusive<usize> = 2..=7;

    /// The port for connections between the balancers.
    pub const PORT: u16 = 8405;

    /// Default of `snat.ports` if the VIPs are the source addresses. Services rarely listen on
    /// these ports.
    pub(crate) const SNAT_PORTS: RangeInclusive<u16> = 32_768..=u16::MAX;
}

impl super::Config {
    /// Returns true if all services listen on VIPs that one of several balancers has at a time.
    pub fn has_moving_vips(&self) -> bool {
        let mut services = self.services.values();
        self.peers
            .iter()
            .any(|peers| peers.active == ActiveBalancers::One)
            && services.all(|service| service.vip().is_some_and(|vip| !vip.is_loopback()))
    }
}
