//! Tests that the kernel program forwards all fragments of a packet.

use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_tests::privileged;
use lb_tests::rows::family::Family;
use lb_tests::rows::frame::{ACK, ETH, IP, packet_parts, segment, set_ip_checksum, write_word};
use lb_tests::rows::kernel::Kernel;
use lb_tests::rows::table_state::{FROM_CLIENT, TO_SERVER, TableState};

/// Splits a frame into two fragments. The second fragment has the last byte of a payload of 13 bytes.
fn split(frame: &[u8]) -> [Vec<u8>; 2] {
    let (headers, data) = frame.split_at(packet_parts(frame).unwrap().transport);
    [(0, &data[..32], 1), (32, &data[32..], 0)].map(|(offset, part, has_more)| {
        let (mut frame, length) = (headers.to_vec(), part.len() as u16);
        if headers.len() == ETH + IP {
            write_word(&mut frame, ETH + 2, length + 20);
            write_word(&mut frame, ETH + 6, has_more << 13 | (offset / 8));
        } else {
            write_word(&mut frame, ETH + 4, length + 8);
            frame[ETH + 6] = 44;
            frame.extend([6, 0, 0, (offset | has_more) as u8, 0, 0, 0, 7]);
        }
        frame.extend(part);
        set_ip_checksum(&mut frame);
        frame
    })
}

fn check_family<A: Family>(kernel: &mut Kernel) {
    let tables = TableState::new().established().translate::<A>();
    kernel.install(&tables).unwrap();
    let request = segment(FROM_CLIENT.in_family::<A>(), ACK).payload(b"thirteen byte");
    let expected = split(&request.clone().hop(TO_SERVER.in_family::<A>()).build());
    for (fragment, expected) in split(&request.build()).iter().zip(expected) {
        let observed = kernel.run_ingress(fragment).unwrap();
        assert_eq!(observed.reason, Reason::Forward, "{}", A::NAME);
        assert_eq!(observed.frame, Some(expected), "{}", A::NAME);
    }
}

#[test]
fn fragments_are_rewritten_like_the_whole_packet() {
    privileged!();
    for kernel in [Kernel::load(PartialChecksum::Finish), Kernel::at_tc()] {
        let mut kernel = kernel.unwrap();
        check_family::<Ipv4>(&mut kernel);
        check_family::<Ipv6>(&mut kernel);
    }
}
