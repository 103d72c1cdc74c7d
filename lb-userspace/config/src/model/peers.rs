//! `[peers]`: a pair of balancers that replicate their connections.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde::Serialize;

use super::FileReference;
use crate::words;

/// The two balancers of a pair. Both use the same configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Peers {
    /// The addresses of the two balancers. Each balancer finds out which of them is its own.
    pub balancers: Vec<IpAddr>,
    /// The file with the secret that both balancers share.
    pub key_file: FileReference,
    /// Which balancers forward packets.
    pub active: ActiveBalancers,
}

words! {
    /// Which balancers of a pair forward packets.
    #[derive(Default)]
    pub enum ActiveBalancers {
        /// Only the balancer that has the VIPs. The VIPs may move at any time.
        #[default]
        One = "one",
        /// Both. A router distributes the connections, and may move them.
        Both = "both",
    }
}

impl Peers {
    /// The port for connections between the balancers.
    pub const PORT: u16 = 8405;

    /// Default of `snat.ports` if the VIPs are the source addresses. Services rarely listen on
    /// these ports.
    pub(crate) const SNAT_PORTS: RangeInclusive<u16> = 32_768..=u16::MAX;
}
