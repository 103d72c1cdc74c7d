//! Tests of both directions, with bytes from the specification.

use proptest::prelude::*;

use super::*;

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn v2(rest: &[u8]) -> Vec<u8> {
    [b"\x0d\x0a\x0d\x0a\x00\x0d\x0a\x51\x55\x49\x54\x0a", rest].concat()
}

/// Returns addresses with many zeros and short numbers, which change the length of the text.
fn any_address() -> impl Strategy<Value = SocketAddr> {
    let number = || (any::<u16>(), 0..24_u32).prop_map(|(n, by)| (u32::from(n) >> by) as u16);
    let ip = prop_oneof![
        any::<[u8; 4]>().prop_map(IpAddr::from),
        prop::array::uniform8(number()).prop_map(IpAddr::from),
    ];
    (ip, number()).prop_map(|(ip, port)| SocketAddr::new(ip.to_canonical(), port))
}

#[test]
fn headers_have_the_bytes_of_the_specification() {
    let (client, vip) = (address("192.168.0.1:56324"), address("192.168.0.11:443"));
    let text = b"PROXY TCP4 192.168.0.1 192.168.0.11 56324 443\r\n";
    assert_eq!(Header::new(Version::V1, client, vip).as_bytes(), text);
    assert_eq!(Header::for_check(Version::V1, client, vip).as_bytes(), text);
    let binary = v2(b"\x21\x11\0\x0c\xc0\xa8\0\x01\xc0\xa8\0\x0b\xdc\x04\x01\xbb");
    assert_eq!(Header::new(Version::V2, client, vip).as_bytes(), binary);
    let local = Header::for_check(Version::V2, client, vip);
    assert_eq!(local.as_bytes(), v2(b"\x20\0\0\0"));
}

#[test]
fn both_addresses_get_the_same_family() {
    let mapped = address("[::ffff:10.0.0.1]:1");
    let header = Header::new(Version::V1, mapped, address("10.0.0.2:2"));
    assert_eq!(header.as_bytes(), b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n");
    let vip = address("[fd00::2]:2");
    for version in [Version::V1, Version::V2] {
        let header = Header::new(version, address("10.0.0.1:1"), vip);
        let received = parse(header.as_bytes()).unwrap();
        assert_eq!(received.addresses, Some((mapped, vip)));
    }
}

#[test]
fn headers_without_a_tcp_client_have_no_addresses() {
    let headers = [
        b"PROXY UNKNOWN\r\n".to_vec(),
        b"PROXY UNKNOWN ::1 ::2 3 4\r\n".to_vec(),
        v2(b"\x20\0\0\0"),
        v2(b"\x20\x11\0\x0caaaabbbbccdd"),
        v2(b"\x21\x12\0\x0caaaabbbbccdd"),
        v2(b"\x21\0\0\0"),
    ];
    for header in headers {
        let received = parse(&header).unwrap();
        assert_eq!((received.length, received.addresses), (header.len(), None));
    }
}

#[test]
fn extensions_are_skipped() {
    let header = v2(b"\x21\x11\0\x11\x01\x01\x01\x01\x02\x02\x02\x02\0\x03\0\x04\x04\0\x02xydata");
    let received = parse(&header).unwrap();
    assert_eq!(&header[received.length..], b"data");
    let expected = (address("1.1.1.1:3"), address("2.2.2.2:4"));
    assert_eq!(received.addresses, Some(expected));
}

#[test]
fn invalid_headers_are_not_incomplete() {
    let headers = [
        b"G".to_vec(),
        b"PROXY\n".to_vec(),
        b"PROXY \n".to_vec(),
        b"PROXY TCP4 1.1.1.1\r\n".to_vec(),
        b"PROXY TCP4 1.1.1.1 2.2.2.2 3 4\n".to_vec(),
        b"PROXY TCP4 1.1.1.1 2.2.2.2 3 4 5\r\n".to_vec(),
        b"PROXY TCP4 1.1.1.1 2.2.2.2 03 4\r\n".to_vec(),
        b"PROXY TCP4 1.1.1.1 2.2.2.2 +3 4\r\n".to_vec(),
        b"PROXY TCP4 1.1.1.1 2.2.2.2 3 65536\r\n".to_vec(),
        b"PROXY TCP4 ::1 ::2 3 4\r\n".to_vec(),
        b"PROXY TCP6 1.1.1.1 2.2.2.2 3 4\r\n".to_vec(),
        format!("PROXY UNKNOWN{:94}", "").into_bytes(),
        v2(b"\x22\x11\0\x0c"),
        v2(b"\x11\x11\0\x0c"),
        v2(b"\x21\x41\0\x0c"),
        v2(b"\x21\x21\0\x0caaaabbbbccdd"),
    ];
    for header in headers {
        let text = header.escape_ascii();
        assert_eq!(parse(&header), Err(ParseError::Invalid), "{text}");
    }
}

#[test]
fn every_pattern_of_zero_groups_has_the_short_form() {
    for zeros in 0..=u8::MAX {
        let groups: [u16; 8] = core::array::from_fn(|at| u16::from(zeros >> at & 1 == 0) * 0xabcd);
        let client = SocketAddr::new(groups.into(), 65_535);
        let header = Header::new(Version::V1, client, client);
        let expected = format!("PROXY TCP6 {0} {0} 65535 65535\r\n", client.ip());
        assert_eq!(header.as_bytes(), expected.as_bytes());
    }
}

proptest! {
    #[test]
    fn numbers_have_no_leading_zeros(client in any_address(), port in any::<u16>()) {
        let (ip, family) = (client.ip(), if client.is_ipv4() { 4 } else { 6 });
        let header = Header::new(Version::V1, client, SocketAddr::new(ip, port));
        let expected = format!("PROXY TCP{family} {ip} {ip} {} {port}\r\n", client.port());
        prop_assert_eq!(header.as_bytes(), expected.as_bytes());
        prop_assert_eq!(header.sum(), crate::wire::checksum::sum(expected.as_bytes()));
    }

    #[test]
    fn a_header_is_incomplete_until_its_last_byte(client in any_address(), vip in any_address()) {
        for version in [Version::V1, Version::V2] {
            let header = Header::new(version, client, vip);
            let bytes = header.as_bytes();
            for length in 0..bytes.len() {
                prop_assert_eq!(parse(&bytes[..length]), Err(ParseError::Incomplete));
            }
            let received = parse(&[bytes, b"data\r\n"].concat()).unwrap();
            prop_assert_eq!(received.length, bytes.len());
            let (from, to) = received.addresses.unwrap();
            let canonical = |a: SocketAddr| SocketAddr::new(a.ip().to_canonical(), a.port());
            prop_assert_eq!((canonical(from), canonical(to)), (client, vip));
        }
    }
}
