//! Rows for partial checksums, which the sender has left to its NIC. With native XDP, the data path
//! must complete them. With generic XDP, the kernel completes them later, and needs the sum of the
//! pseudo header.

use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::verdict::Reason;

use super::frame::{ACK, Checksum, PSH, RST, SYN, Tcp, segment};
use super::handshake::MULTIPATH_OPTIONS;
use super::table_state::{FROM_CLIENT, FROM_SERVER, TO_CLIENT, TO_SERVER, TableState};
use super::{Row, row};

/// Payload lengths around the boundaries of the blocks in which the checksum is computed: blocks of
/// 4 bytes and of 512 bytes, and odd lengths. With a TCP header of 20 bytes, a payload of 492 bytes
/// fills the first block of 512.
const PAYLOADS: [usize; 22] = [
    0, 1, 2, 3, 4, 5, 107, 108, 109, 235, 236, 491, 492, 493, 511, 512, 513, 1003, 1004, 1459,
    1460, 3001,
];

/// Returns a payload without a repeating pattern, so that a checksum over the wrong range of bytes
/// is always detected.
fn payload(length: usize) -> Vec<u8> {
    (0..length).map(|n| (n * 7 + n / 251 + 1) as u8).collect()
}

pub(super) fn rows(partial: PartialChecksum) -> Vec<Row> {
    let offload = Offload {
        incoming: Checksum::Partial,
        outgoing: match partial {
            PartialChecksum::Finish => Checksum::Complete,
            PartialChecksum::Keep => Checksum::Partial,
        },
    };
    [
        offload.payloads(),
        offload.options_and_padding(),
        offload.answers(),
    ]
    .concat()
}

/// The kinds of checksum in the frame that the data path receives, and in the expected frame.
struct Offload {
    incoming: Checksum,
    outgoing: Checksum,
}

impl Offload {
    fn payloads(&self) -> Vec<Row> {
        let to_server = |length| {
            let request = segment(FROM_CLIENT, ACK | PSH)
                .numbers(1001, 5001)
                .payload(&payload(length));
            let description =
                format!("a partial checksum over {length} bytes is correct at the server");
            (description, Reason::Forward, request, TO_SERVER)
        };
        let to_client = |length| {
            let response = segment(FROM_SERVER, ACK | PSH)
                .numbers(5001, 1001)
                .payload(&payload(length));
            let description =
                format!("a partial checksum over {length} bytes is correct at the client");
            (description, Reason::Reply, response, TO_CLIENT)
        };
        let requests = PAYLOADS.into_iter().map(to_server);
        requests
            .chain(PAYLOADS.into_iter().map(to_client))
            .map(|(description, reason, packet, leg)| {
                let open = TableState::new().established();
                row(description, open.clone(), self.incoming(&packet)).transmits(
                    reason,
                    self.outgoing(packet.hop(leg)),
                    open,
                )
            })
            .collect()
    }

    fn options_and_padding(&self) -> Vec<Row> {
        let syn = segment(FROM_CLIENT, SYN)
            .numbers(1000, 0)
            .options(&super::handshake::SYN_OPTIONS);
        let multipath = |options: &[u8]| syn.clone().options(options);
        let hidden = super::handshake::hidden(MULTIPATH_OPTIONS.to_vec(), 20);
        let padded = segment(FROM_CLIENT, ACK)
            .numbers(1001, 5001)
            .payload(&payload(3))
            .padding(5);
        let open = TableState::new().established();
        vec![
            row(
                "a partial checksum of a SYN is correct at the server",
                TableState::new(),
                self.incoming(&syn),
            )
            .transmits(
                Reason::Opened,
                self.outgoing(syn.clone().hop(TO_SERVER)),
                TableState::new().opened(),
            ),
            row(
                "a partial checksum is correct after the option for Multipath TCP was hidden",
                TableState::new(),
                self.incoming(&multipath(&MULTIPATH_OPTIONS)),
            )
            .transmits(
                Reason::Opened,
                self.outgoing(multipath(&hidden).hop(TO_SERVER)),
                TableState::new().opened(),
            ),
            row(
                "a partial checksum does not include padding",
                open.clone(),
                self.incoming(&padded),
            )
            .transmits(Reason::Forward, self.outgoing(padded.hop(TO_SERVER)), open),
        ]
    }

    fn answers(&self) -> Vec<Row> {
        let stale = TableState::new().established().connections_reset();
        let request = segment(FROM_CLIENT, ACK | PSH)
            .numbers(1001, 5001)
            .payload(&payload(100));
        let reset = segment(TO_CLIENT, RST).numbers(5001, 0).generated();
        vec![
            row(
                "a RST for a segment with a partial checksum has the checksum that the hook needs",
                stale.clone(),
                self.incoming(&request),
            )
            .resets(Reason::CutOff, self.outgoing(reset.clone()), stale.clone()),
            row(
                "a RST for a segment with a complete checksum has a complete one",
                stale.clone(),
                request.build(),
            )
            .resets(Reason::CutOff, reset.build(), stale),
        ]
    }

    fn incoming(&self, packet: &Tcp) -> Vec<u8> {
        packet.clone().checksum(self.incoming).build()
    }

    fn outgoing(&self, packet: Tcp) -> Vec<u8> {
        packet.checksum(self.outgoing).build()
    }
}
