//! Invalid frames, which a normal sender never sends. The balancer must pass or drop them, count
//! each with the right reason, and continue to work.

use std::collections::BTreeMap;

use lb_tests::balancer::{Hook, Stats};
use lb_tests::lab::{NIC, address};
use lb_tests::privileged;
use lb_tests::rows::family::map_to_ipv6;
use lb_tests::rows::frame::{
    self, ACK, ETH, HEADERS, IP, Leg, MacAddress, RST, SYN, segment, set_ip_checksum,
};
use lb_tests::traffic::connections::count_answers;
use lb_tests::traffic::frames::{FrameSender, mac_address};
use lb_tests::wait::wait_until;

use crate::fixture::{Site, WAIT_TIMEOUT};

/// Number of frames of each kind.
const FRAMES_PER_KIND: u64 = 1000;
/// Number of frames with random bytes.
const RANDOM_FRAMES: u64 = 6000;

#[test]
fn invalid_frames_are_counted_and_cause_no_errors_with_native_xdp() {
    privileged!();
    // Otherwise, XDP would leave the SYNs to TC.
    let site = Site::start(|configuration| configuration.obeys_firewall = false);
    send_every_kind(&site);
    send_random_bytes(&site);
    // The driver also counts aborted programs as drops, and `lb` does not. Equal counts therefore
    // show that the program never aborted.
    let (dropped_by_driver, dropped_by_lb) =
        (driver_drops(&site), drops(&site.balancer.stats().unwrap()));
    assert_eq!(
        dropped_by_driver, dropped_by_lb,
        "a frame was dropped by another part of the kernel"
    );
}

#[test]
fn invalid_frames_are_counted_and_cause_no_errors_with_generic_xdp() {
    privileged!();
    let site = Site::builder().hook(Hook::Generic).start();
    send_every_kind(&site);
    send_random_bytes(&site);
}

/// Sends [`FRAMES_PER_KIND`] frames of each kind, interleaved, and then checks the count for each
/// reason.
fn send_every_kind(site: &Site) {
    let mut connection = site.connect().unwrap();
    let kinds = invalid_frames(site);
    let before = site.balancer.stats().unwrap();
    let sender = FrameSender::open(site.lab.switch(), "balancer").unwrap();
    for _ in 0..FRAMES_PER_KIND {
        for (_, frame) in &kinds {
            sender.send(frame).unwrap();
        }
    }
    let mut expected: BTreeMap<&str, u64> = BTreeMap::new();
    for (reason, _) in &kinds {
        *expected.entry(reason).or_default() += FRAMES_PER_KIND;
    }
    let counted = |stats: &Stats, reason| stats.packets(reason) - before.packets(reason);
    let all_counted = wait_until(WAIT_TIMEOUT, || {
        let now = site.balancer.stats().unwrap();
        let mut reasons = expected.iter();
        reasons.all(|(reason, count)| counted(&now, reason) >= *count)
    });
    let now = site.balancer.stats().unwrap();
    let found: BTreeMap<_, _> = expected
        .keys()
        .map(|reason| (*reason, counted(&now, reason)))
        .collect();
    assert!(all_counted, "expected {expected:?}, found {found:?}");
    for (reason, count) in &expected {
        // ARP packets and responses to health checks have these reasons, too.
        let tolerance = if ["not_ip", "not_ours"].contains(reason) {
            2000
        } else {
            0
        };
        assert!(
            found[reason] <= count + tolerance,
            "{expected:?}, {found:?}"
        );
    }
    connection.ping().unwrap();
    check_connection(site);
}

/// Sends frames with the balancer's MAC address, a correct header up to a random position, and
/// random bytes after that.
fn send_random_bytes(site: &Site) {
    let mut connection = site.connect().unwrap();
    let total = |stats: &Stats| {
        stats
            .verdicts
            .iter()
            .map(|verdict| verdict.packets)
            .sum::<u64>()
    };
    let before = total(&site.balancer.stats().unwrap());
    let sender = FrameSender::open(site.lab.switch(), "balancer").unwrap();
    let mut random = Random(0x1b_5eed);
    let valid_frame = segment(leg(site), SYN).payload(&[7; 1400]).build();
    for _ in 0..RANDOM_FRAMES {
        let length = 14 + random.below(valid_frame.len() - 14);
        let valid_length = 12 + random.below(60);
        let mut frame = valid_frame[..length].to_vec();
        for byte in frame.iter_mut().skip(valid_length) {
            *byte = random.next() as u8;
        }
        sender.send(&frame).unwrap();
    }
    let all_counted = wait_until(WAIT_TIMEOUT, || {
        total(&site.balancer.stats().unwrap()) >= before + RANDOM_FRAMES
    });
    assert!(all_counted, "frames were lost or not counted");
    connection.ping().unwrap();
    check_connection(site);
}

fn check_connection(site: &Site) {
    let answers = count_answers(site.client(), address::READ, 200, 4);
    assert_eq!(answers.failures, BTreeMap::new());
}

/// Returns the MAC addresses, IP addresses and ports of a packet from the client to the write
/// service.
fn leg(site: &Site) -> Leg {
    Leg {
        from: mac_address(site.client()).unwrap(),
        to: mac_address(site.lab.balancer()).unwrap(),
        source: (address::client(1).into(), 9000),
        destination: (address::VIP.into(), 8080),
    }
}

/// Returns a frame of each kind with its verdict reason.
fn invalid_frames(site: &Site) -> Vec<(&'static str, Vec<u8>)> {
    let leg = leg(site);
    let syn = segment(leg, SYN).build();
    // Long enough for an IPv6 header instead of the IPv4 header.
    let mut other_type = segment(leg, SYN).payload(&[7; 40]).build();
    let modified_frame = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut frame = syn.clone();
        change(&mut frame);
        frame
    };
    let ip = |change: &dyn Fn(&mut [u8])| {
        let mut frame = syn.clone();
        change(&mut frame[ETH..]);
        set_ip_checksum(&mut frame);
        frame
    };
    let to_host = Leg {
        destination: (address::BALANCER.into(), 9),
        ..leg
    };
    let options = modified_frame(&|frame| {
        // Insert four NOP options, and increase the header length by one word.
        frame[ETH] = 0x46;
        frame.splice(ETH + IP..ETH + IP, [1, 1, 1, 1]);
    });
    other_type[12..14].copy_from_slice(&[0x86, 0xdd]);
    vec![
        ("truncated", modified_frame(&|frame| frame.truncate(ETH))),
        (
            "truncated",
            modified_frame(&|frame| frame.truncate(ETH + 1)),
        ),
        (
            "truncated",
            modified_frame(&|frame| frame.truncate(ETH + IP)),
        ),
        (
            "truncated",
            modified_frame(&|frame| frame.truncate(HEADERS - 1)),
        ),
        (
            "not_ip",
            modified_frame(&|frame| frame[12..14].copy_from_slice(&[0x88, 0xb5])),
        ),
        ("not_ip", vlan(&vlan(&vlan(&syn)))),
        ("options", options),
        ("options", ip(&|ip| ip[0] = 0x44)),
        ("options", ip(&|ip| ip[0] = 0x65)),
        ("fragment", ip(&|ip| ip[6] = 0x20)),
        ("fragment", ip(&|ip| ip[7] = 0x10)),
        ("not_tcp", ip(&|ip| ip[9] = 17)),
        ("not_tcp", ip(&|ip| ip[9] = 255)),
        ("malformed", other_type),
        ("not_tcp", over_ipv6(&syn, 17)),
        ("options", over_ipv6(&syn, 0)),
        ("options", over_ipv6(&syn, 60)),
        ("fragment", over_ipv6(&syn, 44)),
        ("not_ours", over_ipv6(&syn, 6)),
        // The total length is longer than the frame, or shorter than the headers.
        (
            "malformed",
            ip(&|ip| ip[2..4].copy_from_slice(&41_u16.to_be_bytes())),
        ),
        (
            "malformed",
            ip(&|ip| ip[2..4].copy_from_slice(&[0xff, 0xff])),
        ),
        (
            "malformed",
            ip(&|ip| ip[2..4].copy_from_slice(&39_u16.to_be_bytes())),
        ),
        ("malformed", ip(&|ip| ip[2..4].copy_from_slice(&[0, 0]))),
        // The length of the TCP header is wrong.
        (
            "malformed",
            modified_frame(&|frame| frame[ETH + IP + 12] = 0xf0),
        ),
        (
            "malformed",
            modified_frame(&|frame| frame[ETH + IP + 12] = 0x40),
        ),
        ("unknown_flow", segment(leg, ACK).build()),
        ("unknown_flow", segment(leg, 0).build()),
        ("unknown_flow", segment(leg, !RST).build()),
        ("stray_reset", segment(leg, RST).build()),
        ("stray_reset", segment(leg, 0xff).build()),
        ("not_ours", segment(to_host, ACK).build()),
    ]
}

/// Converts the segment to IPv6, and sets its next header field to `protocol`.
fn over_ipv6(frame: &[u8], protocol: u8) -> Vec<u8> {
    let mut frame = frame::convert_to_ipv6(frame, map_to_ipv6, |port| port);
    frame[ETH + 6] = protocol;
    frame
}

/// Adds a VLAN tag (802.1Q).
fn vlan(frame: &[u8]) -> Vec<u8> {
    let addresses = 2 * size_of::<MacAddress>();
    let mut tagged = frame.to_vec();
    tagged.splice(addresses..addresses, [0x81, 0x00, 0x00, 0x05]);
    tagged
}

fn drops(stats: &Stats) -> u64 {
    let dropped = stats
        .verdicts
        .iter()
        .filter(|verdict| verdict.action == "drop");
    dropped.map(|verdict| verdict.packets).sum()
}

/// Returns the number of packets that XDP has dropped on all queues of the balancer's NIC.
fn driver_drops(site: &Site) -> u64 {
    let shown = site.nic("ethtool", &["-S"]);
    let counts = shown.lines().filter_map(|line| {
        let (name, count) = line.trim().split_once(": ")?;
        let drops = name.starts_with("rx_queue_") && name.ends_with("xdp_drops");
        drops.then(|| count.parse::<u64>().unwrap())
    });
    let counts: Vec<u64> = counts.collect();
    assert!(!counts.is_empty(), "{NIC} counts no drops: {shown}");
    counts.iter().sum()
}

/// The random number generator SplitMix64. With a fixed seed, each run of the test gets the same
/// numbers.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, end: usize) -> usize {
        (self.next() % end as u64) as usize
    }
}
