//! Frames that announce a VIP: gratuitous ARP (an announcement of RFC 5227, 2.3) and unsolicited
//! neighbour advertisements (RFC 4861, 7.2.6).

use std::net::{Ipv4Addr, Ipv6Addr};

use lb_common::wire::addr::Mac;
use lb_common::wire::checksum;

/// Returns a broadcast ARP request for the VIP itself.
pub(super) fn gratuitous_arp(mac: Mac, vip: Ipv4Addr) -> Vec<u8> {
    const BROADCAST: [u8; 6] = [0xff; 6];
    const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];
    /// Hardware type Ethernet, protocol IPv4, the lengths of both addresses, operation request.
    const REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
    let mac = <[u8; 6]>::from(mac);
    let vip = vip.octets();
    let mut frame = Vec::with_capacity(60);
    for part in [
        &BROADCAST[..],
        &mac,
        &ETHERTYPE_ARP,
        &REQUEST,
        &mac,
        &vip,
        &[0; 6],
        &vip,
    ] {
        frame.extend_from_slice(part);
    }
    frame.resize(60, 0);
    frame
}

/// Returns an unsolicited neighbour advertisement to all nodes.
pub(super) fn neighbour_advertisement(mac: Mac, vip: Ipv6Addr) -> Vec<u8> {
    const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    const ALL_NODES_MAC: [u8; 6] = [0x33, 0x33, 0, 0, 0, 1];
    const ICMP: u8 = 58;
    /// Type, code, checksum, and the override flag, which replaces known MAC addresses.
    const HEAD: [u8; 8] = [136, 0, 0, 0, 0x20, 0, 0, 0];
    /// Target link-layer address, with a length of one unit of 8 bytes.
    const OPTION: [u8; 2] = [2, 1];
    let mac = <[u8; 6]>::from(mac);
    let mut message = [&HEAD[..], &vip.octets(), &OPTION, &mac].concat();
    let length = message.len() as u16;
    let pseudo_header = [
        &vip.octets()[..],
        &ALL_NODES.octets(),
        &[0, 0],
        &length.to_be_bytes(),
        &[0, 0, 0, ICMP],
    ];
    let sum = checksum::sum(&pseudo_header.concat()).add(checksum::sum(&message));
    message[2..4].copy_from_slice(&sum.checksum().to_ne_bytes());
    // IPv6, with a hop limit of 255. Receivers only accept this value, because a router would have
    // decreased it.
    let mut ip = vec![0x60, 0, 0, 0];
    ip.extend(length.to_be_bytes());
    ip.extend([ICMP, 255]);
    [
        &ALL_NODES_MAC[..],
        &mac,
        &[0x86, 0xdd],
        &ip,
        &vip.octets(),
        &ALL_NODES.octets(),
        &message,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gratuitous_arp_has_the_vip_and_its_mac() {
        let mac = Mac::from([2, 0, 0, 0, 0, 1]);
        // The output of `arping -A -c1 -S`, printed by tcpdump and padded to 60 bytes.
        let expected = "ffffffffffff0200000000010806000108000604000102000000\
                        00010a0000640000000000000a000064";
        let frame = gratuitous_arp(mac, Ipv4Addr::new(10, 0, 0, 100));
        let hex: String = frame.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex.trim_end_matches("00").len() / 2, 42);
        assert!(hex.starts_with(expected), "{hex}");
        assert_eq!(frame.len(), 60);
    }

    #[test]
    fn an_advertisement_has_the_vip_and_its_mac() {
        let mac = Mac::from([2, 0, 0, 0, 0, 1]);
        let vip: Ipv6Addr = "fd87::100".parse().unwrap();
        let frame = neighbour_advertisement(mac, vip);
        assert_eq!(frame.len(), 14 + 40 + 32);
        // The frame of the kernel after `ip addr add fd87::100/64` with ndisc_notify = 1, without
        // the checksum, which is checked by adding it up.
        let pseudo_header = [&frame[22..54], &[0, 0, 0, 32, 0, 0, 0, 58]].concat();
        let sum = checksum::sum(&pseudo_header).add(checksum::sum(&frame[54..]));
        assert_eq!(sum.fold(), 0xffff);
        assert_eq!(frame[54..62], [136, 0, frame[56], frame[57], 0x20, 0, 0, 0]);
        assert_eq!(frame[62..78], vip.octets());
        assert_eq!(frame[78..86], [2, 1, 2, 0, 0, 0, 0, 1]);
    }
}
