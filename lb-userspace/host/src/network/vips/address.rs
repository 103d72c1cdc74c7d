//! Lists, adds and marks addresses of the host with rtnetlink.
//!
//! The kernel stores a protocol number and a metric with each address (`ip -d address` shows them).
//! lb marks its VIPs with its own values for both, so that an agent can recognize and remove the
//! VIPs of an agent that crashed.

use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressFlags, AddressMessage, AddressProtocol,
};
use rtnetlink::{AddressMessageBuilder, Handle};

use crate::network::dump;

/// The protocol (IFA_PROTO) of addresses that lb adds. No other program should use this number.
const PROTOCOL: AddressProtocol = AddressProtocol::Other(0x6c);

/// The metric (IFA_RT_PRIORITY) of addresses that lb adds. It is needed as a second mark, because
/// addresses have no protocol number before Linux 5.18. The metric has no effect, because there are
/// no other routes to a VIP.
const METRIC: u32 = 0x6c62;

/// An address of the host.
#[derive(Debug)]
pub struct HostAddress {
    /// The address.
    pub address: IpAddr,
    /// True if an lb agent added it.
    pub is_added_by_lb: bool,
    /// The kernel's message, which is also needed to remove the address.
    pub message: AddressMessage,
}

/// Returns the host's addresses on one NIC, or on all.
///
/// # Errors
/// The netlink request fails.
pub async fn addresses(
    handle: &Handle,
    index: Option<u32>,
) -> Result<Vec<HostAddress>, rtnetlink::Error> {
    let request = || match index {
        Some(index) => handle.address().dump().match_ifindex(index).execute(),
        None => handle.address().dump().execute(),
    };
    let mut addresses = Vec::new();
    for message in dump::whole(request).await? {
        let mut address = None;
        let mut is_added_by_lb = false;
        for attribute in &message.attributes {
            match attribute {
                AddressAttribute::Local(local) => address = Some(*local),
                AddressAttribute::Address(other) => address = address.or(Some(*other)),
                AddressAttribute::Protocol(protocol) => is_added_by_lb |= *protocol == PROTOCOL,
                AddressAttribute::RoutePriority(metric) => is_added_by_lb |= *metric == METRIC,
                _ => {}
            }
        }
        if let Some(address) = address {
            addresses.push(HostAddress {
                address,
                is_added_by_lb,
                message,
            });
        }
    }
    Ok(addresses)
}

/// Adds a VIP to the NIC with this index. Does nothing if the NIC already has it.
pub(super) async fn add(handle: &Handle, index: u32, vip: IpAddr) -> Result<(), rtnetlink::Error> {
    // Use a prefix that covers only the address itself (/32 or /128).
    let length = IpNet::from(vip).prefix_len();
    let mut message = AddressMessageBuilder::<IpAddr>::new()
        .ifindex(index)
        .address(vip, length)
        .protocol(PROTOCOL)
        .route_priority(METRIC);
    if vip.is_ipv6() {
        // Skip duplicate address detection, which would block the address for a second.
        message = message.flags(AddressFlags::NoDad);
        // With a preferred lifetime of 0, the host does not select the VIP as a source address.
        // Otherwise it might, because it prefers the address with the longest matching prefix. A
        // server that has the VIP, too, would then send its answers to health checks to itself.
        message = message.lifetimes(0, u32::MAX);
    }
    match handle.address().add(message.build()).execute().await {
        Err(rtnetlink::Error::NetlinkError(error)) if error.code == -libc::EEXIST => Ok(()),
        other => other,
    }
}
