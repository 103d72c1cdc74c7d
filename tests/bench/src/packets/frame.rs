//! Creates frames as clients and servers send and expect them. Does not use the code under test:
//! offsets, byte order and checksums are implemented again. `tests/src/rows/scapy.rs` compares the
//! frames with those of Scapy.

use std::net::{IpAddr, Ipv6Addr};

/// An Ethernet address.
pub type MacAddress = [u8; 6];

/// Length of an Ethernet header.
pub const ETH: usize = 14;
/// Length of an IPv4 header without options.
pub const IP: usize = 20;
/// Length of a TCP header without options.
pub const TCP: usize = 20;
/// Length of an IPv6 header.
pub const IP6: usize = 40;
/// Minimum length of a TCP frame over IPv4.
pub const HEADERS: usize = ETH + IP + TCP;
/// Minimum length of a TCP frame over IPv6.
pub const HEADERS6: usize = ETH + IP6 + TCP;

/// Protocol number of IPv4 in a tunnel.
pub const IP_IN_IP: u8 = 4;
/// Protocol number of IPv6 in a tunnel.
pub const IP6_IN_IP6: u8 = 41;

/// Offset of the checksum in an IPv4 header.
const IP_CHECKSUM: usize = 10;
/// Offset of the checksum in a TCP header.
const TCP_CHECKSUM: usize = 16;

/// FIN.
pub const FIN: u8 = 0x01;
/// SYN.
pub const SYN: u8 = 0x02;
/// RST.
pub const RST: u8 = 0x04;
/// PSH.
pub const PSH: u8 = 0x08;
/// ACK.
pub const ACK: u8 = 0x10;

/// One link on the path of a packet, with the packet's addresses on this link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leg {
    /// MAC address of the sending NIC.
    pub from: MacAddress,
    /// MAC address of the receiving NIC.
    pub to: MacAddress,
    /// Source address and port.
    pub source: (IpAddr, u16),
    /// Destination address and port.
    pub destination: (IpAddr, u16),
}

/// State of the TCP checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Checksum {
    /// The checksum is complete.
    Complete,
    /// The NIC completes the checksum. The field has the folded sum of the pseudo header.
    Partial,
}

/// A TCP segment on a leg. Change its fields, then call [`build`](Self::build).
#[derive(Clone, Debug)]
pub struct Tcp {
    leg: Leg,
    flags: u8,
    sequence: u32,
    acknowledgment: u32,
    window: u16,
    ttl: u8,
    traffic_class: u8,
    identification: u16,
    options: Vec<u8>,
    payload: Vec<u8>,
    checksum: Checksum,
    padding: usize,
    tags: Vec<[u8; 4]>,
}

/// Creates a segment with `flags` on `leg`.
#[must_use]
pub fn segment(leg: Leg, flags: u8) -> Tcp {
    Tcp {
        leg,
        flags,
        sequence: 0,
        acknowledgment: 0,
        window: 64_240,
        ttl: 64,
        traffic_class: 0,
        identification: 0x1234,
        options: Vec::new(),
        payload: Vec::new(),
        checksum: Checksum::Complete,
        padding: 0,
        tags: Vec::new(),
    }
}

impl Tcp {
    /// Sets the sequence and acknowledgment numbers.
    #[must_use]
    pub fn numbers(mut self, sequence: u32, acknowledgment: u32) -> Self {
        (self.sequence, self.acknowledgment) = (sequence, acknowledgment);
        self
    }

    /// Sets the payload.
    #[must_use]
    pub fn payload(mut self, payload: &[u8]) -> Self {
        self.payload = payload.to_vec();
        self
    }

    /// Sets the TCP options. Their length must be a multiple of four.
    #[must_use]
    pub fn options(mut self, options: &[u8]) -> Self {
        assert!(
            options.len().is_multiple_of(4),
            "the length of the options must be a multiple of 4"
        );
        self.options = options.to_vec();
        self
    }

    /// Sets the time to live.
    #[must_use]
    pub fn ttl(mut self, ttl: u8) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets the DSCP and ECN.
    #[must_use]
    pub fn traffic_class(mut self, class: u8) -> Self {
        self.traffic_class = class;
        self
    }

    /// Moves the segment to another leg without changing the time to live.
    #[must_use]
    pub fn with_leg(mut self, leg: Leg) -> Self {
        self.leg = leg;
        self
    }

    /// Moves the segment to the next leg, with a lower time to live.
    #[must_use]
    pub fn hop(mut self, leg: Leg) -> Self {
        self.ttl -= 1;
        self.with_leg(leg)
    }

    /// Sets the state of the TCP checksum.
    #[must_use]
    pub fn checksum(mut self, checksum: Checksum) -> Self {
        self.checksum = checksum;
        self
    }

    /// Adds bytes after the packet, as in short Ethernet frames.
    #[must_use]
    pub fn padding(mut self, bytes: usize) -> Self {
        self.padding = bytes;
        self
    }

    /// Sets the fields as in a RST that the kernel program generates: no window, no identification,
    /// and a new time to live.
    #[must_use]
    pub fn generated(mut self) -> Self {
        (self.window, self.identification, self.ttl) = (0, 0, 64);
        self
    }

    /// Sets the fields as in a segment that the kernel program has built from another one: no
    /// identification, and a new time to live.
    #[must_use]
    pub fn rebuilt(mut self) -> Self {
        (self.identification, self.ttl) = (0, 64);
        self
    }

    /// Sets the receive window.
    #[must_use]
    pub fn window(mut self, window: u16) -> Self {
        self.window = window;
        self
    }

    /// Sets the VLAN tags (802.1Q, 802.1ad), the outermost first.
    #[must_use]
    pub fn tags(mut self, tags: &[[u8; 4]]) -> Self {
        self.tags = tags.to_vec();
        self
    }

    /// Returns the frame.
    ///
    /// # Panics
    /// The leg has both IPv4 and IPv6 addresses.
    #[must_use]
    pub fn build(&self) -> Vec<u8> {
        let (source, source_port) = self.leg.source;
        let (destination, destination_port) = self.leg.destination;
        let header = TCP + self.options.len();
        let length = header + self.payload.len();
        let mut bytes = Vec::with_capacity(ETH + IP6 + length + self.padding);
        bytes.extend(link_header(self.leg, &self.tags));
        bytes.extend(network_header(
            (source, destination),
            6,
            (self.ttl, self.identification),
            length,
        ));
        bytes.extend(source_port.to_be_bytes());
        bytes.extend(destination_port.to_be_bytes());
        bytes.extend(self.sequence.to_be_bytes());
        bytes.extend(self.acknowledgment.to_be_bytes());
        bytes.extend([(header as u8 / 4) << 4, self.flags]);
        bytes.extend(self.window.to_be_bytes());
        bytes.extend([0, 0, 0, 0]);
        bytes.extend(&self.options);
        bytes.extend(&self.payload);

        match self.checksum {
            Checksum::Complete => set_tcp_checksum(&mut bytes),
            Checksum::Partial => set_partial_tcp_checksum(&mut bytes),
        }
        bytes.extend(std::iter::repeat_n(0xee, self.padding));
        with_traffic_class(bytes, self.traffic_class)
    }
}

/// Returns the Ethernet header of a frame on `leg`, including tags.
#[must_use]
pub fn link_header(leg: Leg, tags: &[[u8; 4]]) -> Vec<u8> {
    let ether_type = match leg.source.0 {
        IpAddr::V4(_) => [0x08, 0x00],
        IpAddr::V6(_) => [0x86, 0xdd],
    };
    [&leg.to, &leg.from, tags.as_flattened(), &ether_type].concat()
}

/// Returns the network header of a packet with `length` bytes of `protocol` as payload. For IPv6,
/// the identification is used as flow label.
///
/// # Panics
/// The addresses are of different families.
#[must_use]
pub fn network_header(
    addresses: (IpAddr, IpAddr),
    protocol: u8,
    (ttl, identification): (u8, u16),
    length: usize,
) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(IP6);
    match addresses {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            bytes.extend([0x45, 0]);
            bytes.extend(((IP + length) as u16).to_be_bytes());
            bytes.extend(identification.to_be_bytes());
            bytes.extend([0x40, 0, ttl, protocol, 0, 0]);
            bytes.extend(source.octets());
            bytes.extend(destination.octets());
            let sum = fold(sum(&bytes));
            write_word(&mut bytes, IP_CHECKSUM, !sum);
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            bytes.extend([0x60, 0]);
            bytes.extend(identification.to_be_bytes());
            bytes.extend((length as u16).to_be_bytes());
            bytes.extend([protocol, ttl]);
            bytes.extend(source.octets());
            bytes.extend(destination.octets());
        }
        _ => panic!("{addresses:?} have different families"),
    }
    bytes
}

/// Offsets of the parts of a frame.
#[derive(Clone, Copy, Debug)]
pub struct Parts {
    /// The network header.
    pub network: usize,
    /// The payload of the network header.
    pub transport: usize,
    /// The end of the packet. The frame may have padding after it.
    pub end: usize,
    /// Protocol number of the payload.
    pub protocol: u8,
}

/// Returns the parts of a frame without IP options. Returns `None` if there is no room for a TCP
/// header.
fn tcp_parts(frame: &[u8]) -> Option<Parts> {
    packet_parts(frame).filter(|parts| parts.transport + TCP <= parts.end)
}

/// Returns the parts of a frame without IP options.
pub fn packet_parts(frame: &[u8]) -> Option<Parts> {
    let word = |at: usize| Some([*frame.get(at)?, *frame.get(at + 1)?]);
    let mut network = ETH;
    while matches!(word(network - 2)?, [0x81, 0x00] | [0x88, 0xa8]) {
        network += 4;
    }
    let number = |at: usize| Some(usize::from(u16::from_be_bytes(word(at)?)));
    let (header, end, protocol) = match word(network - 2)? {
        [0x08, 0x00] => (IP, network + number(network + 2)?, network + 9),
        [0x86, 0xdd] => (IP6, network + IP6 + number(network + 4)?, network + 6),
        _ => return None,
    };
    let transport = network + header;
    (transport <= end && end <= frame.len()).then_some(Parts {
        network,
        transport,
        end,
        protocol: *frame.get(protocol)?,
    })
}

/// Returns the header of an IPv4 frame.
fn ipv4_header(frame: &mut [u8]) -> Option<&mut [u8]> {
    let mut network = ETH;
    while matches!(
        frame.get(network - 2..network)?,
        [0x81, 0x00] | [0x88, 0xa8]
    ) {
        network += 4;
    }
    if frame[network - 2..network] != [0x08, 0x00] {
        return None;
    }
    frame.get_mut(network..network + IP)
}

/// Sets the header checksum of an IPv4 frame without IP options. No-op for other frames.
pub fn set_ip_checksum(frame: &mut [u8]) {
    if let Some(header) = ipv4_header(frame) {
        write_word(header, IP_CHECKSUM, 0);
        let sum = fold(sum(header));
        write_word(header, IP_CHECKSUM, !sum);
    }
}

/// Sets the TCP checksum of a frame without IP options. No-op if the packet is too short.
pub fn set_tcp_checksum(frame: &mut [u8]) {
    if let Some(parts) = tcp_parts(frame) {
        write_word(frame, parts.transport + TCP_CHECKSUM, 0);
        let sum = fold(pseudo_sum(frame, parts, 6) + sum(&frame[parts.transport..parts.end]));
        write_word(frame, parts.transport + TCP_CHECKSUM, !sum);
    }
}

/// Sets the TCP checksum field to the sum of the pseudo header.
pub fn set_partial_tcp_checksum(frame: &mut [u8]) {
    if let Some(parts) = tcp_parts(frame) {
        let pseudo = fold(pseudo_sum(frame, parts, 6));
        write_word(frame, parts.transport + TCP_CHECKSUM, pseudo);
    }
}

/// Returns true if all checksums of a TCP frame without IP options are correct.
#[must_use]
pub fn checksums_valid(frame: &[u8]) -> bool {
    tcp_parts(frame).is_some_and(|parts| {
        let segment = sum(&frame[parts.transport..parts.end]);
        ip_checksum_valid(frame) && fold(pseudo_sum(frame, parts, 6) + segment) == 0xffff
    })
}

/// Returns true if the header checksum is correct, or if the frame is not IPv4.
#[must_use]
pub fn ip_checksum_valid(frame: &[u8]) -> bool {
    ipv4_header(&mut frame.to_vec()).is_none_or(|header| fold(sum(header)) == 0xffff)
}

/// Returns true if the TCP checksum field has the sum of the pseudo header.
#[must_use]
pub fn checksum_partial(frame: &[u8]) -> bool {
    tcp_parts(frame).is_some_and(|parts| {
        let at = parts.transport + TCP_CHECKSUM;
        frame[at..at + 2] == fold(pseudo_sum(frame, parts, 6)).to_be_bytes()
    })
}

/// Returns the frame with its packet in an IP-in-IP tunnel between `addresses`, which are of the
/// same family.
///
/// # Panics
/// The frame has no packet.
#[must_use]
pub fn encapsulate(frame: &[u8], addresses: (IpAddr, IpAddr)) -> Vec<u8> {
    let Parts { network, end, .. } = packet_parts(frame).expect("a packet");
    let protocol = if addresses.0.is_ipv4() {
        IP_IN_IP
    } else {
        IP6_IN_IP6
    };
    let outer = network_header(addresses, protocol, (64, 0), end - network);
    let (link, packet) = frame.split_at(network);
    with_traffic_class([link, &outer, packet].concat(), traffic_class(packet))
}

/// Returns the DSCP and ECN of a packet without its link header.
fn traffic_class(packet: &[u8]) -> u8 {
    match packet[0] >> 4 {
        4 => packet[1],
        _ => packet[0] << 4 | packet[1] >> 4,
    }
}

/// Sets the DSCP and ECN of a frame.
fn with_traffic_class(mut frame: Vec<u8>, class: u8) -> Vec<u8> {
    let at = packet_parts(&frame).expect("a packet").network;
    if frame[at] >> 4 == 4 {
        frame[at + 1] = class;
        set_ip_checksum(&mut frame);
    } else {
        frame[at] = 0x60 | class >> 4;
        frame[at + 1] = class << 4 | frame[at + 1] & 0x0f;
    }
    frame
}

/// Converts a TCP frame from IPv4 to IPv6. `map_address` and `map_port` convert the addresses and
/// ports. A tunneled packet is converted, too.
///
/// # Panics
/// The frame has no TCP segment over IPv4.
#[must_use]
pub fn convert_to_ipv6(
    frame: &[u8],
    map_address: fn(IpAddr) -> Ipv6Addr,
    map_port: fn(u16) -> u16,
) -> Vec<u8> {
    let parts = tcp_parts(frame).expect("the frame has a TCP segment");
    let (link, rest) = frame.split_at(parts.network);
    let (ip, tcp) = rest.split_at(IP);
    assert_eq!(
        link[link.len() - 2..],
        [0x08, 0x00],
        "the frame has an IPv4 packet"
    );
    let address =
        |at: usize| map_address(IpAddr::from([ip[at], ip[at + 1], ip[at + 2], ip[at + 3]]));
    if parts.protocol == IP_IN_IP {
        let inner = convert_to_ipv6(&[link, tcp].concat(), map_address, map_port);
        return encapsulate(&inner, (address(12).into(), address(16).into()));
    }
    let mut bytes = link[..link.len() - 2].to_vec();
    bytes.extend([0x86, 0xdd, 0x60 | ip[1] >> 4, ip[1] << 4, ip[4], ip[5]]);
    bytes.extend(((parts.end - parts.transport) as u16).to_be_bytes());
    bytes.extend([6, ip[8]]);
    bytes.extend(address(12).octets());
    bytes.extend(address(16).octets());
    let transport = bytes.len();
    bytes.extend(tcp);
    for at in [transport, transport + 2] {
        let number = u16::from_be_bytes([bytes[at], bytes[at + 1]]);
        write_word(&mut bytes, at, map_port(number));
    }
    if checksum_partial(frame) {
        set_partial_tcp_checksum(&mut bytes);
    } else if checksums_valid(frame) {
        set_tcp_checksum(&mut bytes);
    }
    bytes
}

/// Returns the sum of the pseudo header for the checksum of `protocol`.
pub fn pseudo_sum(frame: &[u8], parts: Parts, protocol: u8) -> u32 {
    let Parts {
        network,
        transport,
        end,
        ..
    } = parts;
    let addresses = match transport - network {
        IP => network + 12..transport,
        _ => network + 8..transport,
    };
    sum(&frame[addresses]) + u32::from(protocol) + (end - transport) as u32
}

/// Returns the sum of all 16-bit words. An odd last byte is padded with zero.
#[must_use]
pub fn sum(bytes: &[u8]) -> u32 {
    bytes
        .chunks(2)
        .map(|pair| u32::from(pair[0]) << 8 | u32::from(pair.get(1).copied().unwrap_or(0)))
        .sum()
}

/// Folds a sum into 16 bits by adding the carries.
#[must_use]
pub fn fold(mut sum: u32) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

/// Writes a 16-bit word in network byte order.
pub fn write_word(frame: &mut [u8], at: usize, word: u16) {
    frame[at..at + 2].copy_from_slice(&word.to_be_bytes());
}
