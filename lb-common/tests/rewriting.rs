//! Properties of packet processing that must hold for any bytes.

use lb_common::fake::{FakePacket, FakeTables, process};
use lb_common::packet::emit::{self, ChecksumForm};
use lb_common::packet::nat::{self, ChecksumStep, PartialChecksum, Rewrite};
use lb_common::tables::flow::{FlowKey, Tick};
use lb_common::tables::layout::{bytes_of, read_from};
use lb_common::tables::service::{Listener, Service, ServiceId};
use lb_common::tables::target::Hop;
use lb_common::tables::verdict::{PacketAction, Reason, Verdict};
use lb_common::wire::addr::{Address, Ipv4, Ipv6, Port};
use lb_common::wire::checksum::{Sum, sum, update};
use lb_common::wire::eth::{EthernetHeader, VlanTag};
use lb_common::wire::frame::Headers;
use lb_common::wire::ipv4::Ipv4Header;
use lb_common::wire::ipv6::Ipv6Header;
use lb_common::wire::key::deltas;
use lb_common::wire::network::NetworkHeader as _;
use lb_common::wire::tcp::pseudo_sum;
use proptest::prelude::*;
use proptest::test_runner::TestCaseError;

/// The headers of a segment in the address family `A`.
type Segment<A> = Headers<<A as Address>::Header>;

/// Length of the longest headers in bytes.
const LONGEST: usize = Segment::<Ipv6>::LENGTH;

fn ipv4_keys() -> impl Strategy<Value = FlowKey<Ipv4>> {
    keys(any::<u32>().prop_map(Ipv4).boxed())
}

fn ipv6_keys() -> impl Strategy<Value = FlowKey<Ipv6>> {
    keys(any::<[u32; 4]>().prop_map(Ipv6).boxed())
}

fn keys<A: Address>(addresses: BoxedStrategy<A>) -> impl Strategy<Value = FlowKey<A>> {
    let ports = any::<(u16, u16)>();
    (addresses.clone(), addresses, ports).prop_map(|(source, destination, (from, to))| FlowKey {
        source,
        destination,
        source_port: Port(from),
        destination_port: Port(to),
    })
}

fn forms() -> impl Strategy<Value = ChecksumForm> {
    prop_oneof![Just(ChecksumForm::Complete), Just(ChecksumForm::Partial)]
}

/// Returns the rewrite from one key to another.
fn rewrite<A: Address>(from: &FlowKey<A>, to: &FlowKey<A>) -> Rewrite<A> {
    let (address_delta, port_delta) = deltas(from, to);
    Rewrite {
        to: *to,
        address_delta,
        port_delta,
        hop: Hop::default(),
        is_local: 0,
    }
}

/// Returns true if the checksum of the IPv4 header is valid.
fn network_valid(header: &Ipv4Header) -> bool {
    sum(bytes_of(header)).fold() == 0xffff
}

/// Returns true if the TCP checksum of a segment without options and payload is valid.
fn transport_valid<A: Address>(headers: &Segment<A>) -> bool {
    let Headers { network, tcp } = headers;
    let pseudo = pseudo_sum(network.source(), network.destination(), 20);
    pseudo.add(sum(bytes_of(tcp))).fold() == 0xffff
}

/// Returns tables with a service for the destination of these headers.
fn tables_for<A: Address>(headers: &Segment<A>) -> FakeTables<A> {
    let mut tables = FakeTables::default();
    let listener = Listener::new(headers.network.destination(), headers.tcp.destination);
    let service = Service {
        id: ServiceId(1),
        slot_count: 1,
        ..Service::default()
    };
    tables.services.insert(listener, service);
    tables
}

/// Returns the frame with this segment.
fn frame<A: Address>(segment: &Segment<A>) -> Vec<u8> {
    let eth = EthernetHeader {
        ether_type: A::Header::ETHER_TYPE,
        ..EthernetHeader::default()
    };
    [bytes_of(&eth), bytes_of(segment)].concat()
}

/// Returns the frame with these VLAN tags.
fn tagged(mut frame: Vec<u8>, tags: &[u16]) -> Vec<u8> {
    for vlan in tags {
        let [high, low] = vlan.to_be_bytes();
        frame.splice(12..12, [0x81, 0, high, low]);
    }
    frame
}

fn process_frame<A: Address>(frame: &[u8], tables: &FakeTables<A>) -> (Verdict, Vec<u8>) {
    let mut packet = FakePacket::new(frame);
    let result = process(&mut packet, tables, PartialChecksum::Finish, Tick(0));
    (result.verdict, packet.bytes())
}

/// Rewrites a segment. Returns `None` if its checksum looks like a partial one, which happens to
/// one segment in 65536.
fn rewritten<A: Address>(
    mut segment: Segment<A>,
    from: &FlowKey<A>,
    to: &FlowKey<A>,
) -> Option<Segment<A>> {
    let rewrite = rewrite(from, to);
    let deltas = (rewrite.address_delta, rewrite.port_delta);
    let remaining_step = nat::update_checksum(&mut segment, deltas, PartialChecksum::Finish);
    nat::rewrite_headers(&mut segment, &rewrite);
    (remaining_step == ChecksumStep::None).then_some(segment)
}

/// Checks that a segment is valid after a rewrite, and that the reverse rewrite restores it, except
/// for the TTL.
fn check_round_trip<A: Address>(
    original: Segment<A>,
    from: &FlowKey<A>,
    to: &FlowKey<A>,
) -> Result<Option<Segment<A>>, TestCaseError> {
    let hops = original.network.hops();
    let Some(translated) = rewritten::<A>(original, from, to) else {
        return Ok(None);
    };
    prop_assert_eq!(translated.key(), *to);
    prop_assert_eq!(translated.network.hops(), hops - 1);
    prop_assert!(transport_valid::<A>(&translated));
    let Some(restored) = rewritten::<A>(translated, to, from) else {
        return Ok(None);
    };
    prop_assert_eq!(restored.key(), *from);
    prop_assert_eq!(restored.tcp, original.tcp);
    Ok(Some(translated))
}

/// Checks the RST that answers a segment with these bytes.
fn check_reset<A: Address>(bytes: &[u8], form: ChecksumForm) -> Result<Segment<A>, TestCaseError> {
    let segment: Segment<A> = read_from(bytes).expect("long enough");
    let mut reset = segment;
    emit::reset::<A>(&mut reset, form);
    prop_assert_eq!(reset.key(), segment.key().reversed());
    prop_assert!(transport_valid::<A>(&reset) || reset.has_partial_checksum());
    Ok(reset)
}

/// Checks that a packet is only answered if its headers are valid, and it is not for a loopback
/// address.
fn check_answer<A: Address>(headers: &Segment<A>) -> Result<(), TestCaseError> {
    let frame = frame::<A>(headers);
    let (verdict, after) = process_frame(&frame, &tables_for::<A>(headers));
    let is_loopback = headers.network.destination().is_loopback();
    if is_loopback || headers.check(Segment::<A>::LENGTH).is_err() {
        prop_assert_eq!(verdict.action(), PacketAction::Pass);
        prop_assert_eq!(after, frame);
    } else {
        prop_assert_ne!(verdict.action(), PacketAction::Pass);
    }
    Ok(())
}

proptest! {
    #[test]
    fn a_rewritten_ipv4_segment_is_valid_and_the_reverse_rewrite_restores_it(
        from in ipv4_keys(), to in ipv4_keys(), sequence: u32, ttl in 3_u8..,
    ) {
        let mut original = emit::ack_probe(&from, sequence);
        // Change the TTL, and update the header checksum accordingly.
        let word = |ttl: u8| u16::from_ne_bytes([ttl, original.network.protocol]);
        let delta = Sum::default().add_u16(!word(original.network.ttl)).add_u16(word(ttl));
        original.network.checksum = update(original.network.checksum, delta.fold());
        original.network.ttl = ttl;
        prop_assert!(network_valid(&original.network));
        prop_assert!(transport_valid::<Ipv4>(&original));
        if let Some(translated) = check_round_trip(original, &from, &to)? {
            prop_assert!(network_valid(&translated.network));
        }
    }

    #[test]
    fn a_rewritten_ipv6_segment_is_valid_and_the_reverse_rewrite_restores_it(
        from in ipv6_keys(), to in ipv6_keys(), sequence: u32, hops in 3_u8..,
    ) {
        let mut original = emit::ack_probe(&from, sequence);
        original.network.hop_limit = hops;
        prop_assert!(transport_valid::<Ipv6>(&original));
        check_round_trip(original, &from, &to)?;
    }

    #[test]
    fn a_reset_is_valid_and_goes_back_where_the_segment_came_from(
        bytes in proptest::array::uniform32(any::<u8>()),
        more_bytes in proptest::array::uniform28(any::<u8>()),
        form in forms(),
    ) {
        let bytes = [&bytes[..], &more_bytes[..]].concat();
        let reset = check_reset::<Ipv4>(&bytes, form)?;
        prop_assert!(network_valid(&reset.network));
        let reset = check_reset::<Ipv6>(&bytes, form)?;
        prop_assert_eq!(reset.network.version_class, Ipv6Header::VERSION);
    }

    #[test]
    fn passed_packets_are_unchanged_and_nothing_panics(
        bytes in proptest::collection::vec(any::<u8>(), 0..200),
        ether_type in prop_oneof![
            Just(None),
            Just(Some([0x08, 0x00])),
            Just(Some([0x86, 0xdd])),
            Just(Some([0x81, 0x00])),
            Just(Some([0x88, 0xa8])),
        ],
    ) {
        let mut bytes = bytes;
        if let (Some(ether_type), Some(field)) = (ether_type, bytes.get_mut(12..14)) {
            field.copy_from_slice(&ether_type);
        }
        let (verdict, after) = process_frame(&bytes, &FakeTables::<Ipv4>::default());
        prop_assert_eq!(verdict.action(), PacketAction::Pass);
        prop_assert_eq!(&after, &bytes);
        let (verdict, after) = process_frame(&bytes, &FakeTables::<Ipv6>::default());
        prop_assert_eq!(verdict.action(), PacketAction::Pass);
        prop_assert_eq!(after, bytes);
    }

    #[test]
    fn a_truncated_frame_passes(
        key in ipv4_keys(), other in ipv6_keys(),
        tags in proptest::collection::vec(any::<u16>(), 0..=VlanTag::MAX),
        missing in 1..LONGEST,
    ) {
        let segment = emit::ack_probe(&key, 1);
        let full_frame = tagged(frame::<Ipv4>(&segment), &tags);
        let truncated = &full_frame[..full_frame.len().saturating_sub(missing)];
        let (verdict, after) = process_frame(truncated, &tables_for::<Ipv4>(&segment));
        prop_assert_eq!(verdict.reason, Reason::Truncated);
        prop_assert_eq!(after, truncated);

        let segment = emit::ack_probe(&other, 1);
        let full_frame = tagged(frame::<Ipv6>(&segment), &tags);
        let truncated = &full_frame[..full_frame.len().saturating_sub(missing)];
        let (verdict, after) = process_frame(truncated, &tables_for::<Ipv6>(&segment));
        prop_assert_eq!(verdict.reason, Reason::Truncated);
        prop_assert_eq!(after, truncated);
    }

    #[test]
    fn vlan_tags_stay_where_they_are(
        key in ipv6_keys(), tags in proptest::collection::vec(any::<u16>(), 0..=VlanTag::MAX),
    ) {
        let segment = emit::ack_probe(&key, 1);
        let tables = tables_for::<Ipv6>(&segment);
        let (_, plain) = process_frame(&frame::<Ipv6>(&segment), &tables);
        let (verdict, after) = process_frame(&tagged(frame::<Ipv6>(&segment), &tags), &tables);
        prop_assert_eq!(verdict.reason, Reason::UnknownFlow);
        prop_assert_eq!(after, tagged(plain, &tags));
    }

    #[test]
    fn only_valid_ipv4_segments_are_answered(
        bytes in proptest::array::uniform32(any::<u8>()),
        more_bytes in proptest::array::uniform8(any::<u8>()),
        make_valid in any::<[bool; 4]>(),
    ) {
        let mut headers: Segment<Ipv4> =
            read_from(&[&bytes[..], &more_bytes[..]].concat()).expect("long enough");
        // Random fields are seldom valid, so each field gets a valid value in half of the cases.
        let [version, fragment, protocol, lengths] = make_valid;
        if version { headers.network.version_length = 0x45; }
        if fragment { headers.network.fragment = 0; }
        if protocol { headers.network.protocol = 6; }
        if lengths {
            headers.network.total_length = 40_u16.to_be();
            headers.tcp.data_offset = 0x50;
        }
        check_answer::<Ipv4>(&headers)?;
    }

    #[test]
    fn only_valid_ipv6_segments_are_answered(
        bytes in proptest::array::uniform32(any::<u8>()),
        more_bytes in proptest::array::uniform28(any::<u8>()),
        make_valid in any::<[bool; 3]>(),
    ) {
        let mut headers: Segment<Ipv6> =
            read_from(&[&bytes[..], &more_bytes[..]].concat()).expect("long enough");
        let [version, protocol, lengths] = make_valid;
        if version { headers.network.version_class = 0x60; }
        if protocol { headers.network.next_header = 6; }
        if lengths {
            headers.network.payload_length = 20_u16.to_be();
            headers.tcp.data_offset = 0x50;
        }
        check_answer::<Ipv6>(&headers)?;
    }
}
