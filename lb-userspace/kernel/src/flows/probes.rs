//! The segments that reset a connection at both ends (docs/design/0044).
//!
//! An end gets a RST with its last acknowledgment number, and then a probe, which it has to answer.
//! An end that was reset answers with a RST, and the kernel program stores this confirmation in the
//! forward flow. An end that still has the connection answers with an ACK, and the kernel program
//! answers that with an exact RST.
//!
//! Connection tracking must accept each probe. A firewall drops an invalid probe, and a NAT router
//! answers it with a RST of its own, which would look like a confirmation.

use std::io;

use lb_common::packet::emit::segment;
use lb_common::tables::flow::{Flow, FlowKey, Progress};
use lb_common::tables::peers::Tag;
use lb_common::tables::replication::ReplicaMark;
use lb_common::tables::target::{Generation, Hop, Mode, Target};
use lb_common::wire::addr::Mac;
use lb_common::wire::checksum;
use lb_common::wire::frame::Headers;
use lb_common::wire::tcp::Flags;

use super::known_peers::KnownPeers;
use super::outbox::Outbox;
use super::table::FamilyFlows;
use crate::tables::Family;

/// Distance between the sequence numbers of two consecutive challenges. If one of them happens to be
/// inside the receive window, the next one is outside of it.
const SEQUENCE_STRIDE: u32 = 0x5555_5555;

/// The attempt that does not rely on the stored numbers, because they may be out of date.
const ATTEMPT_WITHOUT_NUMBERS: usize = 2;

/// Each end of a quiet connection gets a FIN in this many attempts, and a RST after that.
const ATTEMPTS_WITH_FIN: usize = 2;

/// One attempt to reset a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Attempt {
    /// Counts from 0.
    pub(super) number: usize,
    /// True with `[peers]`, where only probes are sent. Another balancer may forward the connection
    /// by now, and may keep it. The answer to a probe reaches that balancer, but a RST would end the
    /// connection in any case.
    pub(super) has_peer: bool,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug)]
struct End<A> {
    /// Addresses and ports of packets to this end.
    key: FlowKey<A>,
    /// The flags of a challenge for this end.
    challenge: Flags,
    /// The sequence number that this end expects next.
    expects: Option<u32>,
    /// The sequence number that the other end expects next.
    other_expects: Option<u32>,
}

impl<A: Family> End<A> {
    /// Returns a client without known numbers. `key` is the key of its packets.
    fn client(key: &FlowKey<A>) -> Self {
        Self {
            key: key.reversed(),
            // Connection tracking only accepts a SYN from the end that has opened the connection.
            challenge: Flags::SYN | Flags::ACK,
            expects: None,
            other_expects: None,
        }
    }

    fn reset(&self, attempt: Attempt) -> Option<Headers<A::Header>> {
        let sequence = self.expects.filter(|_| !attempt.has_peer)?;
        Some(segment(&self.key, sequence, 0, Flags::RST))
    }

    fn fin(&self) -> Option<Headers<A::Header>> {
        let (sequence, acknowledgment) = self.expects.zip(self.other_expects)?;
        let mut fin = segment(&self.key, sequence, acknowledgment, Flags::FIN | Flags::ACK);
        // With a zero window, a request of the client would wait, instead of getting a RST.
        fin.tcp.window = 1_u16.to_be();
        fin.tcp.checksum = checksum::update(fin.tcp.checksum, fin.tcp.window);
        Some(fin)
    }

    /// Returns a TCP keepalive (RFC 9293, 3.8.4) if both numbers are known, because every firewall
    /// accepts it. Otherwise returns a challenge.
    fn probe(&self, attempt: usize) -> Headers<A::Header> {
        match self.expects.zip(self.other_expects) {
            Some((sequence, acknowledgment)) if attempt != ATTEMPT_WITHOUT_NUMBERS => segment(
                &self.key,
                sequence.wrapping_sub(1),
                acknowledgment,
                Flags::ACK,
            ),
            _ => self.challenge(attempt),
        }
    }

    /// Returns a SYN, which an open connection answers with an ACK (RFC 5961, 4.2). Connection
    /// tracking lets it pass with any numbers, because its sender may have restarted.
    fn challenge(&self, attempt: usize) -> Headers<A::Header> {
        let sequence = SEQUENCE_STRIDE.wrapping_mul(attempt as u32 + 1);
        let acknowledgment = self.other_expects.unwrap_or_default();
        segment(&self.key, sequence, acknowledgment, self.challenge)
    }
}

/// Returns true if all ends that can confirm a reset have done so. If the server answers the client
/// directly, it cannot confirm. `flow` is the forward flow.
pub(super) const fn is_confirmed<A: Family>(flow: &Flow<A>, target: &Target<A>) -> bool {
    let progress = flow.progress();
    progress.contains(Progress::CLIENT_GONE)
        && (!flow.sees_all_replies(target) || progress.contains(Progress::SERVER_GONE))
}

/// Returns the client and the server of a connection. `flow` is its forward flow.
fn ends<A: Family>(
    flows: &FamilyFlows<A>,
    (key, flow): (&FlowKey<A>, &Flow<A>),
    target: &Target<A>,
) -> (End<A>, End<A>) {
    let reply_key = flow.pair_key(key, target);
    // The packets of a replicated connection have passed through the other balancer.
    let is_current = ReplicaMark::of(flow).is_none();
    let [from_client, from_server] =
        [key, &reply_key].map(|key| flows.acknowledgment(key).filter(|_| is_current));
    let from_server = from_server.filter(|_| flow.sees_all_replies(target));
    let client = End {
        expects: from_client,
        other_expects: from_server,
        ..End::client(key)
    };
    let server = End {
        key: reply_key.reversed(),
        challenge: Flags::SYN,
        expects: from_server,
        other_expects: from_client,
    };
    (client, server)
}

/// Adds a FIN for each end of a quiet connection. `flow` is its forward flow. The kernel program
/// answers the server's next segment with a RST, so the server keeps no socket.
pub(super) fn add_fins<A: Family>(
    flows: &FamilyFlows<A>,
    (key, flow): (&FlowKey<A>, &Flow<A>),
    target: &Target<A>,
    peers: &KnownPeers,
    outbox: &mut Outbox,
) -> io::Result<()> {
    let (client, server) = ends(flows, (key, flow), target);
    if let Some((to_client, to_server)) = client.fin().zip(server.fin()) {
        let hop = client_hop(flows, &flow.pair_key(key, target), peers)?;
        outbox.add::<A>(hop, &to_client);
        outbox.add_for_server(target, &to_server);
    }
    Ok(())
}

/// Adds the segments for each end that may still have this stale connection. `flow` is its forward
/// flow.
pub(super) fn add_resets<A: Family>(
    flows: &FamilyFlows<A>,
    (key, flow): (&FlowKey<A>, &Flow<A>),
    target: &Target<A>,
    (number, peers): (usize, &KnownPeers),
    outbox: &mut Outbox,
) -> io::Result<()> {
    let (progress, sees_replies) = (flow.progress(), flow.sees_all_replies(target));
    if progress.is_closed() && !progress.contains(Progress::INEXACT_RESET) {
        return Ok(());
    }
    let reply_key = flow.pair_key(key, target);
    let (client, server) = ends(flows, (key, flow), target);
    let attempt = Attempt {
        number,
        // No other balancer can keep a connection whose server this one cuts off on its own host.
        has_peer: peers.exist && target.mode() != Mode::Local,
    };
    let needs_fin = flow.generation == Generation::CLOSED_QUIETLY && number < ATTEMPTS_WITH_FIN;
    if !progress.contains(Progress::CLIENT_GONE) {
        let reset = client.reset(attempt);
        // If the server answers the client directly, its answer to its own probe is a better probe
        // for the client. The client's RST then has the right number for the server, and the kernel
        // program forwards it. A confirmation without this RST would end the attempts too early.
        let server_probes =
            !sees_replies && reset.is_some() && attempt.number < ATTEMPT_WITHOUT_NUMBERS;
        let probe = (!server_probes).then(|| client.probe(attempt.number));
        let hop = client_hop(flows, &reply_key, peers)?;
        let segments = match needs_fin {
            true => [client.fin(), None],
            false => [reset, probe],
        };
        for segment in segments.iter().flatten() {
            outbox.add::<A>(hop, segment);
        }
    }
    if !progress.contains(Progress::SERVER_GONE) {
        let mut probe = server.probe(attempt.number);
        if flow.is_direct() {
            // Without a tag, the balancer on the server's host would take the SYN for a new client.
            probe.tcp.urgent = Tag::FINAL.0.to_be();
            probe.tcp.checksum = checksum::update(probe.tcp.checksum, probe.tcp.urgent);
        }
        let segments = match needs_fin {
            true => [server.fin(), None],
            false => [server.reset(attempt), Some(probe)],
        };
        for segment in segments.iter().flatten() {
            outbox.add_for_server(target, segment);
        }
    }
    Ok(())
}

/// Adds a segment that the client of an open connection answers with an ACK, and any other client
/// with a RST. `flow` is the forward flow.
pub(super) fn add_challenge<A: Family>(
    flows: &FamilyFlows<A>,
    (key, flow): (&FlowKey<A>, &Flow<A>),
    target: &Target<A>,
    (attempt, peers): (usize, &KnownPeers),
    outbox: &mut Outbox,
) -> io::Result<()> {
    let reply_key = flow.pair_key(key, target);
    // A RST in answer has this sequence number, so the kernel program and the server accept it.
    let client = End {
        other_expects: flows.acknowledgment(&reply_key),
        ..End::client(key)
    };
    let hop = client_hop(flows, &reply_key, peers)?;
    outbox.add::<A>(hop, &client.challenge(attempt));
    Ok(())
}

/// Returns the next hop to the client. Only a reply flow stores it, so it is unknown if the server
/// answers the client directly, or if the client's packets come from another balancer.
fn client_hop<A: Family>(
    flows: &FamilyFlows<A>,
    reply_key: &FlowKey<A>,
    peers: &KnownPeers,
) -> io::Result<Option<Hop>> {
    let hop = flows.flow(reply_key)?.map(|mut reply| {
        reply.hop.set_header_mark(false);
        reply.hop
    });
    let leads_to_client =
        |hop: &Hop| hop.destination != Mac::default() && !peers.macs().contains(&hop.destination);
    Ok(hop.filter(leads_to_client))
}

#[cfg(test)]
mod tests {
    use lb_common::wire::addr::Ipv4;

    use super::*;

    fn client(expects: Option<u32>, other_expects: Option<u32>) -> End<Ipv4> {
        End {
            expects,
            other_expects,
            ..End::client(&FlowKey::default())
        }
    }

    #[test]
    fn an_ack_is_only_sent_with_valid_numbers() {
        let keepalive = client(Some(5001), Some(1001)).probe(0).tcp;
        let numbers = (keepalive.sequence(), keepalive.acknowledgment());
        assert_eq!((keepalive.flags, numbers), (Flags::ACK, (5000, 1001)));
        for end in [
            client(None, None),
            client(Some(1), None),
            client(None, Some(1)),
        ] {
            for attempt in 0..5 {
                assert_eq!(end.probe(attempt).tcp.flags, Flags::SYN | Flags::ACK);
            }
        }
    }

    #[test]
    fn a_balancer_with_a_peer_sends_no_rst_by_itself() {
        let end = client(Some(5001), Some(1001));
        let sequence = |has_peer| {
            let reset = end.reset(Attempt {
                number: 0,
                has_peer,
            });
            reset.map(|reset| reset.tcp.sequence())
        };
        assert_eq!((sequence(false), sequence(true)), (Some(5001), None));
    }
}
