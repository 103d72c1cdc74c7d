//! Frames that probe for a VIP and announce it: ARP probes and announcements (RFC 5227), the neighbour
//! solicitations of duplicate address detection (RFC 4862, 5.4), and unsolicited neighbour
//! advertisements (RFC 4861, 7.2.6).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use lb_common::wire::addr::Mac;
use lb_common::wire::checksum;

const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];
const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];
/// Hardware type Ethernet, protocol IPv4, and the lengths of both addresses.
const ARP_FORMAT: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ICMP: u8 = 58;
/// Receivers of neighbour discovery only accept this value, because a router would have decreased it.
const HOP_LIMIT: u8 = 255;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The option with the target's link-layer address, with a length of one unit of 8 bytes.
const TARGET_MAC: [u8; 2] = [2, 1];

/// Returns a broadcast ARP request for the VIP itself.
pub(super) fn gratuitous_arp(mac: Mac, vip: Ipv4Addr) -> Vec<u8> {
    arp_request(mac, vip, vip)
}

/// Returns an unsolicited neighbour advertisement to all nodes.
pub(super) fn neighbour_advertisement(mac: Mac, vip: Ipv6Addr) -> Vec<u8> {
    const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    /// Type, code, checksum, and the override flag, which replaces known MAC addresses.
    const HEAD: [u8; 8] = [ADVERTISEMENT, 0, 0, 0, 0x20, 0, 0, 0];
    let message = [&HEAD[..], &vip.octets(), &TARGET_MAC, &<[u8; 6]>::from(mac)];
    multicast_icmp(mac, vip, ALL_NODES, message.concat())
}

/// Returns a request that the owner of `vip` answers. It has no source address, so it changes no
/// neighbour table.
pub(super) fn probe(mac: Mac, vip: IpAddr) -> Vec<u8> {
    match vip {
        IpAddr::V4(vip) => arp_request(mac, Ipv4Addr::UNSPECIFIED, vip),
        IpAddr::V6(vip) => {
            let [.., high, low] = vip.segments();
            let solicited_node = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | high, low);
            let message = [&[SOLICITATION, 0, 0, 0, 0, 0, 0, 0][..], &vip.octets()];
            multicast_icmp(mac, Ipv6Addr::UNSPECIFIED, solicited_node, message.concat())
        }
    }
}

/// Returns a [`probe`] that only the host with the Ethernet address `owner` gets. With IPv6, the
/// destination address stays a group, because receivers demand that without a source address.
pub(super) fn unicast_probe(mac: Mac, vip: IpAddr, owner: Mac) -> Vec<u8> {
    let mut frame = probe(mac, vip);
    frame[..6].copy_from_slice(&<[u8; 6]>::from(owner));
    frame
}

fn arp_request(mac: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    const BROADCAST: [u8; 6] = [0xff; 6];
    const REQUEST: [u8; 2] = [0, 1];
    let mac = <[u8; 6]>::from(mac);
    let mut frame = [
        &BROADCAST[..],
        &mac,
        &ETHERTYPE_ARP,
        &ARP_FORMAT,
        &REQUEST,
        &mac,
        &sender.octets(),
        &[0; 6],
        &target.octets(),
    ]
    .concat();
    frame.resize(60, 0);
    frame
}

fn multicast_icmp(mac: Mac, source: Ipv6Addr, group: Ipv6Addr, mut message: Vec<u8>) -> Vec<u8> {
    let (source, group) = (source.octets(), group.octets());
    let length = (message.len() as u16).to_be_bytes();
    let pseudo_header = [&source[..], &group, &[0, 0], &length, &[0, 0, 0, ICMP]];
    let sum = checksum::sum(&pseudo_header.concat()).add(checksum::sum(&message));
    message[2..4].copy_from_slice(&sum.checksum().to_ne_bytes());
    [
        &[0x33, 0x33][..],
        &group[12..],
        &<[u8; 6]>::from(mac),
        &ETHERTYPE_IPV6,
        &[0x60, 0, 0, 0],
        &length,
        &[ICMP, HOP_LIMIT],
        &source,
        &group,
        &message,
    ]
    .concat()
}

/// A frame with which a host says that it has an address, or is about to add it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) address: IpAddr,
    pub(super) mac: Mac,
    /// True if the host only probes for the address.
    pub(super) is_probe: bool,
}

impl Claim {
    /// Returns the claim in a frame, if it has one.
    pub(super) fn parse(frame: &[u8]) -> Option<Self> {
        fn at<const N: usize>(frame: &[u8], offset: usize) -> Option<[u8; N]> {
            frame.get(offset..)?.first_chunk().copied()
        }
        let (address, mac, is_probe) = match at(frame, 12)? {
            ETHERTYPE_ARP if at(frame, 14)? == ARP_FORMAT => {
                let is_probe = at(frame, 28)? == [0; 4];
                let address = at::<4>(frame, if is_probe { 38 } else { 28 })?;
                (address.into(), at::<6>(frame, 22)?, is_probe)
            }
            ETHERTYPE_IPV6 if at(frame, 20)? == [ICMP, HOP_LIMIT] => {
                let is_probe = at(frame, 54)? == [SOLICITATION] && at(frame, 22)? == [0; 16];
                if !is_probe && at(frame, 54)? != [ADVERTISEMENT] {
                    return None;
                }
                let has_option = at(frame, 78) == Some(TARGET_MAC);
                let mac = at(frame, if has_option { 80 } else { 6 })?;
                (at::<16>(frame, 62)?.into(), mac, is_probe)
            }
            _ => return None,
        };
        Some(Self {
            address,
            mac: mac.into(),
            is_probe,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_and_announcements_are_claims_unless_they_are_truncated() {
        let mac = Mac::from([2, 0, 0, 0, 0, 1]);
        let (v4, v6) = (Ipv4Addr::new(10, 0, 0, 100), "fd87::100".parse().unwrap());
        for (frame, address, is_probe) in [
            (gratuitous_arp(mac, v4), IpAddr::V4(v4), false),
            (probe(mac, v4.into()), v4.into(), true),
            (neighbour_advertisement(mac, v6), IpAddr::V6(v6), false),
            (probe(mac, v6.into()), v6.into(), true),
        ] {
            let claim = Claim {
                address,
                mac,
                is_probe,
            };
            assert_eq!(Claim::parse(&frame), Some(claim));
            assert!((0..32).all(|length| Claim::parse(&frame[..length]).is_none()));
        }
    }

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
