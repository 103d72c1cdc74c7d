//! Lets the host's firewall judge each SYN for a service (docs/design/0055).
//!
//! The hook passes the SYN to the host, and queues a copy that arrives at the hook right afterwards.
//! The rest of the policy only gets the copy, and only if the host's TCP has received the original.
//! That is shown by the service's listener, or without an agent by the RST for the closed port.

use crate::policy::context::PacketContext;
use crate::policy::delivery;
use crate::tables::Tables;
use crate::tables::firewall::{JudgedSyn, JudgedSyns, Stage};
use crate::tables::flow::FlowKey;
use crate::tables::service::{Listener, ServiceId};
use crate::wire::addr::Address;
use crate::wire::frame::Segment;

/// What to do with a SYN for a service.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Judgment {
    /// Queue a copy, and pass the SYN to the host.
    AskHost,
    /// Continue with the policy.
    Accepted,
    /// Drop this copy: the host has not accepted the original.
    Blocked,
    /// Drop this copy: another copy has been accepted.
    Duplicate,
}

/// Returns the service of a parsed packet, if the firewall must judge the packet.
#[inline(always)]
pub fn judged_service<A: Address, T: Tables<A>>(
    tables: &T,
    context: &PacketContext<A>,
) -> Option<ServiceId> {
    let Segment { key, flags, .. } = &context.segment;
    // The sending balancer has the VIP, and its firewall has judged the SYN.
    let is_delivered = || context.urgent != 0 && delivery::is_from_peer(tables, context);
    if !flags.is_initial_syn()
        || key.destination.is_loopback()
        || (tables.has_peers() && is_delivered())
    {
        return None;
    }
    let service = tables.service(&Listener::new(key.destination, key.destination_port))?;
    Some(service.id)
}

/// Decides about a SYN that has a [`judged_service`], or about its copy.
#[inline(always)]
pub fn judge<A>(syns: &impl JudgedSyns<A>, syn: &Segment<A>, is_copy: bool) -> Judgment {
    let known = syns.judged_syn(&syn.key);
    match known.filter(|known| known.sequence == syn.sequence) {
        // If this is no copy, the host has accepted an earlier transmission after its copy was
        // dropped, for example through NFQUEUE.
        Some(known) if known.stage == Stage::ACCEPTED => {
            syns.remove_judged_syn(&syn.key);
            Judgment::Accepted
        }
        Some(_) if is_copy => Judgment::Blocked,
        None if is_copy => Judgment::Duplicate,
        // The entry stays, so that a second RST reaches the client.
        Some(known) if known.stage == Stage::IN_DOUBT => Judgment::AskHost,
        _ => {
            let sent = JudgedSyn {
                sequence: syn.sequence,
                stage: Stage::SENT,
            };
            syns.insert_judged_syn(&syn.key, &sent);
            Judgment::AskHost
        }
    }
}

/// Called if the host looks for a listener for packets with this `key`.
#[inline(always)]
pub fn note_lookup<A>(syns: &impl JudgedSyns<A>, key: &FlowKey<A>) {
    syns.advance_judged_syn(key, Stage::LOOKED_UP);
}

/// Called if the listener of a service gets a packet with this `key`. The caller must drop it.
#[inline(always)]
pub fn note_delivery<A>(syns: &impl JudgedSyns<A>, key: &FlowKey<A>) {
    syns.advance_judged_syn(key, Stage::ACCEPTED);
}

/// Called if the host answers packets with this `key` with a RST. Returns true if the caller must drop
/// the RST, because it only says that no agent holds the port. A RST of the firewall comes without a
/// lookup, or although there is a listener. If [in doubt](Stage::IN_DOUBT), the client must send its
/// SYN again.
#[inline(always)]
pub fn note_reset<A>(
    syns: &impl JudgedSyns<A>,
    key: &FlowKey<A>,
    has_listener: impl FnOnce() -> bool,
) -> bool {
    let next = match syns.judged_syn(key).map_or(Stage::SENT, |syn| syn.stage) {
        Stage::SENT => return false,
        _ if !has_listener() => Stage::ACCEPTED,
        Stage::LOOKED_UP => Stage::IN_DOUBT,
        _ => return false,
    };
    syns.advance_judged_syn(key, next);
    true
}

#[cfg(test)]
mod tests {
    use core::cell::Cell;

    use super::*;
    use crate::wire::addr::Ipv4;

    /// The entry of one client's port.
    #[derive(Default)]
    struct Entry(Cell<Option<JudgedSyn>>);

    impl JudgedSyns<Ipv4> for Entry {
        fn judged_syn(&self, _: &FlowKey<Ipv4>) -> Option<JudgedSyn> {
            self.0.get()
        }
        fn insert_judged_syn(&self, _: &FlowKey<Ipv4>, syn: &JudgedSyn) {
            self.0.set(Some(*syn));
        }
        fn advance_judged_syn(&self, _: &FlowKey<Ipv4>, stage: Stage) {
            let advance = |syn: JudgedSyn| JudgedSyn {
                stage: syn.stage.max(stage),
                ..syn
            };
            self.0.set(self.0.get().map(advance));
        }
        fn remove_judged_syn(&self, _: &FlowKey<Ipv4>) {
            self.0.set(None);
        }
    }

    impl Entry {
        fn sent() -> Self {
            let entry = Self::default();
            assert_eq!(entry.judge(7, false), Judgment::AskHost);
            entry
        }

        fn judge(&self, sequence: u32, is_copy: bool) -> Judgment {
            let syn = Segment {
                sequence,
                ..Segment::default()
            };
            judge(self, &syn, is_copy)
        }
    }

    #[test]
    fn a_copy_is_accepted_once_if_the_listener_has_received_the_original() {
        let entry = Entry::sent();
        note_delivery(&entry, &FlowKey::default());
        assert_eq!(entry.judge(7, true), Judgment::Accepted);
        assert_eq!(entry.judge(7, true), Judgment::Duplicate);
        assert_eq!(entry.judge(7, false), Judgment::AskHost);
        assert_eq!(entry.judge(7, true), Judgment::Blocked);
    }

    #[test]
    fn a_reset_only_counts_after_a_lookup_that_finds_no_listener() {
        for (is_looked_up, has_listener, expected) in [
            (true, false, Judgment::Accepted),
            (true, true, Judgment::Blocked),
            (false, false, Judgment::Blocked),
        ] {
            let (entry, key) = (Entry::sent(), FlowKey::default());
            if is_looked_up {
                note_lookup(&entry, &key);
                assert_eq!(entry.judge(7, true), Judgment::Blocked);
            }
            let is_dropped = note_reset(&entry, &key, || has_listener);
            assert_eq!(is_dropped, is_looked_up);
            assert_eq!(entry.judge(7, true), expected);
        }
    }

    #[test]
    fn the_retransmission_decides_if_a_listener_may_have_come_after_the_lookup() {
        for (is_rejected, expected) in [(false, Judgment::Accepted), (true, Judgment::Blocked)] {
            let (entry, key) = (Entry::sent(), FlowKey::default());
            note_lookup(&entry, &key);
            assert!(note_reset(&entry, &key, || true));
            assert_eq!(entry.judge(7, true), Judgment::Blocked);

            assert_eq!(entry.judge(7, false), Judgment::AskHost);
            note_lookup(&entry, &key);
            match is_rejected {
                true => assert!(!note_reset(&entry, &key, || true)),
                false => note_delivery(&entry, &key),
            }
            assert_eq!(entry.judge(7, true), expected);
        }
    }

    #[test]
    fn a_late_acceptance_only_admits_a_retransmission() {
        for (sequence, expected) in [(7, Judgment::Accepted), (8, Judgment::AskHost)] {
            let entry = Entry::sent();
            assert_eq!(entry.judge(7, true), Judgment::Blocked);
            note_delivery(&entry, &FlowKey::default());
            assert_eq!(entry.judge(sequence, false), expected);
        }
    }
}
