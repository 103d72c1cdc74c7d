//! Checks rules that apply to all packets and all tables.

use anyhow::{Result, ensure};
use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::flow::FlowKey;
use lb_common::tables::layout::read_from;
use lb_common::tables::verdict::PacketAction;
use lb_common::wire::addr::{Address, Ipv4, Ipv6};
use lb_common::wire::frame::Headers;
use lb_common::wire::icmp::IcmpError;
use lb_common::wire::network::NetworkHeader as _;

use super::ObservedPacket;
use super::frame::{
    IP, IP_IN_IP, IP6_IN_IP6, TCP, checksum_partial, checksums_valid, fold, ip_checksum_valid,
    packet_parts, sum, write_word,
};
use super::icmp_message::{ICMP_HEADER, icmp_checksums_valid, inner_packet};

/// Protocol number of TCP.
const TCP_PROTOCOL: u8 = 6;

/// Checks that `observed` is a valid result for `packet`: a packet that is passed to the
/// host is unchanged, and correct checksums are still correct.
///
/// # Errors
/// Describes the violated rule.
pub fn check_result(
    packet: &[u8],
    observed: &ObservedPacket,
    partial: PartialChecksum,
) -> Result<()> {
    let ObservedPacket { action, frame, .. } = observed;
    let (
        Some(frame),
        PacketAction::Transmit | PacketAction::Deliver | PacketAction::Reset | PacketAction::Notify,
    ) = (frame, action)
    else {
        let untouched = frame.as_ref().is_none_or(|frame| frame == packet);
        ensure!(untouched, "a packet that passes is not changed");
        return Ok(());
    };
    let was_valid = ip_checksum_valid(packet);
    ensure!(
        ip_checksum_valid(frame) || !was_valid,
        "the IP checksum is as correct as before"
    );
    let left_to_nic = protocol(packet) == Some(TCP_PROTOCOL) && checksum_partial(packet);
    let stays_partial = left_to_nic && partial == PartialChecksum::Keep;
    match action {
        PacketAction::Reset if stays_partial => {
            ensure!(
                checksum_partial(frame),
                "a partial checksum remains partial"
            );
        }
        PacketAction::Reset => {
            ensure!(checksums_valid(frame), "the checksums of a RST are correct")
        }
        PacketAction::Notify => {
            let mut frame = frame.clone();
            if stays_partial {
                set_quoted_checksum(&mut frame);
            }
            let is_valid = icmp_checksums_valid(&frame) || !was_valid;
            ensure!(is_valid, "the checksums of an ICMP error are correct");
        }
        PacketAction::Transmit
        | PacketAction::Deliver
        | PacketAction::Pass
        | PacketAction::Drop => {
            let frame = match protocol(frame) {
                Some(IP_IN_IP | IP6_IN_IP6) => {
                    ensure!(ip_checksum_valid(frame), "the outer checksum is correct");
                    inner_packet(frame)
                }
                _ => frame.clone(),
            };
            // The TCP checksum covers all fragments, so a single fragment cannot be checked.
            if is_fragment(packet) {
                return Ok(());
            }
            if stays_partial {
                ensure!(
                    checksum_partial(&frame),
                    "a partial checksum remains partial"
                );
            } else if left_to_nic && was_valid || icmp_checksums_valid(packet) {
                ensure!(icmp_checksums_valid(&frame), "the checksums are correct");
            }
        }
    }
    Ok(())
}

/// Returns the protocol number of a frame's payload.
fn protocol(frame: &[u8]) -> Option<u8> {
    Some(packet_parts(frame)?.protocol)
}

/// Returns true if a frame contains an IP fragment.
fn is_fragment(frame: &[u8]) -> bool {
    const IPV6_FRAGMENT: u8 = 44;
    packet_parts(frame).is_some_and(|parts| match frame[parts.network..parts.transport] {
        [0x45, _, _, _, _, _, high, low, ..] => u16::from_be_bytes([high, low]) & 0x3fff != 0,
        _ => parts.protocol == IPV6_FRAGMENT,
    })
}

/// Completes the partial checksum of the packet quoted in an ICMP error of the data path. The
/// kernel does this when the error leaves, because it still knows the position of the checksum.
fn set_quoted_checksum(frame: &mut [u8]) {
    let parts = packet_parts(frame).expect("a packet");
    let quoted = parts.transport + ICMP_HEADER;
    let tcp = quoted + parts.transport - parts.network;
    let sum = fold(sum(&frame[tcp..tcp + TCP]));
    write_word(frame, tcp + 16, !sum);
}

/// Checks that writing the fields parsed by `lb_common` back to the frame does not change it.
///
/// # Errors
/// The frame has changed.
pub fn check_parser(frame: &[u8]) -> Result<()> {
    let Some(parts) = packet_parts(frame) else {
        return Ok(());
    };
    match parts.transport - parts.network {
        IP => check_parser_of::<Ipv4>(frame, parts.network),
        _ => check_parser_of::<Ipv6>(frame, parts.network),
    }
}

fn check_parser_of<A: Address>(frame: &[u8], network: usize) -> Result<()> {
    let available = frame.len() - network;
    let header = usize::from(A::Header::LENGTH);
    let headers = read_from::<Headers<A::Header>>(&frame[network..]);
    if let Some(headers) = headers.filter(|headers| headers.check(available).is_ok()) {
        let segment = headers.segment();
        let mut rebuilt = frame.to_vec();
        let packet = &mut rebuilt[network..];
        write_key(packet, header, &segment.key);
        write_length(packet, header, segment.length as usize);
        packet[if header == IP { 8 } else { 7 }] = segment.hops;
        packet[header + 4..header + 8].copy_from_slice(&segment.sequence.to_be_bytes());
        packet[header + 8..header + 12].copy_from_slice(&segment.acknowledgment.to_be_bytes());
        packet[header + 13] = segment.flags.0;
        ensure!(rebuilt == frame, "the segment was parsed as {segment:?}");
    }
    let error = read_from::<IcmpError<A::Header>>(&frame[network..]);
    if let Some(error) = error.filter(|error| error.check(available).is_ok()) {
        let mut rebuilt = frame.to_vec();
        let packet = &mut rebuilt[network..];
        write_length(packet, header, error.network.packet_length() as usize);
        let quoted = &mut packet[header + ICMP_HEADER..];
        write_key(quoted, header, &error.key());
        write_length(quoted, header, error.quoted.packet_length() as usize);
        ensure!(
            rebuilt == frame,
            "the ICMP error was parsed as one about {:?}",
            error.key()
        );
    }
    Ok(())
}

fn write_key<A: Address>(packet: &mut [u8], header: usize, key: &FlowKey<A>) {
    let mut addresses = Vec::new();
    for address in [key.source.into(), key.destination.into()] {
        match address {
            std::net::IpAddr::V4(address) => addresses.extend(address.octets()),
            std::net::IpAddr::V6(address) => addresses.extend(address.octets()),
        }
    }
    packet[header - addresses.len()..header].copy_from_slice(&addresses);
    write_word(packet, header, key.source_port.number());
    write_word(packet, header + 2, key.destination_port.number());
}

fn write_length(packet: &mut [u8], header: usize, length: usize) {
    if header == IP {
        write_word(packet, 2, length as u16);
    } else {
        write_word(packet, 4, (length - header) as u16);
    }
}

/// Formats bytes as hexadecimal numbers.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::{Hook, ipv4};

    /// With IPv4, every bit of a forwarded packet is covered by a checksum.
    #[test]
    fn every_changed_bit_is_found() {
        let partial = PartialChecksum::Finish;
        let mut protocols = std::collections::BTreeSet::new();
        for row in ipv4(partial) {
            let observed = row.expected.observed;
            let (Some(frame), PacketAction::Transmit) = (&observed.frame, observed.action) else {
                continue;
            };
            let is_valid = icmp_checksums_valid(&row.packet) && row.hook == Hook::Ingress;
            if !is_valid || frame.len() > 200 {
                continue;
            }
            check_result(&row.packet, &observed, partial).expect("the expected result is valid");
            let parts = packet_parts(frame).expect("a packet");
            protocols.insert(parts.protocol);
            for bit in parts.network * 8..parts.end * 8 {
                let mut changed = frame.clone();
                changed[bit / 8] ^= 1 << (bit % 8);
                let changed = ObservedPacket {
                    frame: Some(changed),
                    ..observed.clone()
                };
                let is_detected = check_result(&row.packet, &changed, partial).is_err();
                assert!(is_detected, "{}: bit {bit}", row.description);
            }
        }
        assert_eq!(protocols, [1, IP_IN_IP, TCP_PROTOCOL].into());
    }

    #[test]
    fn changes_to_passed_packets_are_found() {
        for row in ipv4(PartialChecksum::Finish) {
            let mut observed = row.expected.observed;
            if observed.action == PacketAction::Pass {
                observed
                    .frame
                    .as_mut()
                    .expect("a passed packet has a frame")[0] ^= 1;
                assert!(check_result(&row.packet, &observed, PartialChecksum::Finish).is_err());
            }
        }
    }
}
