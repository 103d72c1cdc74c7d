//! Lets the host's firewall judge each SYN for a service (docs/design/0055).
//!
//! The hook passes the SYN to the host, and queues a copy that arrives at the hook right afterwards.
//! The rest of the policy only gets the copy, and only if the host's TCP has received the original.
//! That is shown by the service's listener, or without an agent by the RST for the closed port.
//! A SYN that reaches the listener without a copy behind it goes to the proxy.

use crate::policy::context::PacketContext;
use crate::policy::delivery;
use crate::tables::Tables;
use crate::tables::firewall::{Arrival, Detour, JudgedSyn, JudgedSyns, Stage};
use crate::tables::flow::{FlowKey, Tick};
use crate::tables::service::{Listener, ServiceId};
use crate::wire::addr::Address;
use crate::wire::frame::Segment;

/// How long the firewall's judgment also applies to retransmissions, in the unit of
/// [`JudgedSyn::since`]. Linux repeats a SYN for 127 s.
const JUDGMENT_TIME: u16 = 128;

/// What to do with a SYN for a service.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Judgment {
    /// Queue a copy, and pass the SYN to the host.
    AskHost,
    /// Pass the SYN to the host, whose listener has the connection.
    Proxied,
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
pub fn judge<A>(syns: &impl JudgedSyns<A>, syn: &Segment<A>, is_copy: bool, now: Tick) -> Judgment {
    let (known, now) = (syns.judged_syn(&syn.key), (now.0 >> 10) as u16);
    match known.filter(|known| known.sequence == syn.sequence) {
        // If this is no copy, the host has accepted an earlier transmission after its copy was
        // dropped, for example through NFQUEUE.
        Some(known) if known.stage == Stage::ACCEPTED => {
            // Another CPU's clock may be behind.
            syns.advance_judged_syn(&syn.key, Stage::FORWARDED, now.wrapping_sub(1));
            Judgment::Accepted
        }
        Some(known) if is_copy && known.stage == Stage::FORWARDED => Judgment::Duplicate,
        Some(known) if is_copy => {
            if known.stage < Stage::ACCEPTED {
                syns.set_delayed(&syn.key);
            }
            Judgment::Blocked
        }
        None if is_copy => Judgment::Duplicate,
        // A waiting client repeats its SYN. A rate limit would count it as another connection.
        Some(known)
            if known.stage == Stage::FORWARDED && now.wrapping_sub(known.since) < JUDGMENT_TIME =>
        {
            Judgment::Accepted
        }
        Some(known) if known.stage == Stage::PROXIED => Judgment::Proxied,
        // The entry stays, so that a second RST reaches the client.
        Some(known) if known.stage == Stage::IN_DOUBT => Judgment::AskHost,
        _ => {
            syns.insert_judged_syn(&syn.key, &entry(syn.sequence, Stage::SENT, Detour::NONE));
            Judgment::AskHost
        }
    }
}

#[inline(always)]
const fn entry(sequence: u32, stage: Stage, detour: Detour) -> JudgedSyn {
    JudgedSyn {
        sequence,
        stage,
        detour,
        since: 0,
    }
}

/// Called if the host looks for a listener for packets with this `key`.
#[inline(always)]
pub fn note_lookup<A>(syns: &impl JudgedSyns<A>, key: &FlowKey<A>) {
    syns.advance_judged_syn(key, Stage::LOOKED_UP, 0);
}

/// Called if the listener of a service gets a SYN. Returns true if it may answer, for the proxy.
#[inline(always)]
pub fn receive<A>(
    syns: &impl JudgedSyns<A>,
    (key, sequence): (&FlowKey<A>, u32),
    arrival: &impl Arrival,
) -> bool {
    let known = syns.judged_syn(key);
    let detour = match known.filter(|known| known.sequence == sequence) {
        None => arrival.detour_of_nic(),
        Some(known) if known.stage == Stage::PROXIED => known.detour,
        Some(known) if known.stage >= Stage::ACCEPTED => return false,
        Some(_) if arrival.has_null_route() => Detour::NULL_ROUTE,
        // In doubt, the copy of the retransmission is still to come.
        Some(known)
            if known.detour == Detour::DELAYED
                && known.stage != Stage::IN_DOUBT
                && arrival.has_fallback() =>
        {
            Detour::DELAYED
        }
        Some(_) => {
            syns.advance_judged_syn(key, Stage::ACCEPTED, 0);
            return false;
        }
    };
    let is_proxied = detour != Detour::NONE && arrival.has_fallback();
    if is_proxied {
        syns.insert_judged_syn(key, &entry(sequence, Stage::PROXIED, detour));
    }
    is_proxied
}

/// Called for a FIN or RST with this `key`. Returns true once for each connection whose SYN may still
/// have an entry in the host's connection tracking, which never sees the end.
#[inline(always)]
pub fn note_close<A>(syns: &impl JudgedSyns<A>, key: &FlowKey<A>) -> bool {
    let is_forwarded = (syns.judged_syn(key)).is_some_and(|syn| syn.stage == Stage::FORWARDED);
    if is_forwarded {
        syns.remove_judged_syn(key);
    }
    is_forwarded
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
        Stage::SENT | Stage::FORWARDED | Stage::PROXIED => return false,
        _ if !has_listener() => Stage::ACCEPTED,
        Stage::LOOKED_UP => Stage::IN_DOUBT,
        _ => return false,
    };
    syns.advance_judged_syn(key, next, 0);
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
        fn advance_judged_syn(&self, _: &FlowKey<Ipv4>, stage: Stage, since: u16) {
            if let Some(syn) = self.0.get().filter(|syn| syn.stage < stage) {
                self.0.set(Some(JudgedSyn {
                    stage,
                    since,
                    ..syn
                }));
            }
        }
        fn set_delayed(&self, _: &FlowKey<Ipv4>) {
            let detour = Detour::DELAYED;
            self.0
                .set(self.0.get().map(|syn| JudgedSyn { detour, ..syn }));
        }

        fn remove_judged_syn(&self, _: &FlowKey<Ipv4>) {
            self.0.set(None);
        }
    }

    /// The fallback, the detour of the NIC, and the null route.
    struct Host(bool, Detour, bool);

    const USUAL: Host = Host(true, Detour::REDIRECTED, false);
    const NO_FALLBACK: Host = Host(false, Detour::REDIRECTED, false);

    impl Arrival for Host {
        fn has_fallback(&self) -> bool {
            self.0
        }
        fn detour_of_nic(&self) -> Detour {
            self.1
        }
        fn has_null_route(&self) -> bool {
            self.2
        }
    }

    impl Entry {
        fn receive(&self, host: &Host) -> bool {
            receive(self, (&FlowKey::default(), 7), host)
        }

        fn forwarded() -> Self {
            let entry = Self::sent();
            assert!(!entry.receive(&USUAL));
            assert_eq!(entry.judge(7, true), Judgment::Accepted);
            entry
        }

        fn sent() -> Self {
            let entry = Self::default();
            assert_eq!(entry.judge(7, false), Judgment::AskHost);
            entry
        }

        fn judge(&self, sequence: u32, is_copy: bool) -> Judgment {
            self.judge_at(sequence, is_copy, Tick(0))
        }

        fn judge_at(&self, sequence: u32, is_copy: bool, now: Tick) -> Judgment {
            let syn = Segment {
                sequence,
                ..Segment::default()
            };
            judge(self, &syn, is_copy, now)
        }
    }

    #[test]
    fn a_copy_is_accepted_once_if_the_listener_has_received_the_original() {
        let entry = Entry::forwarded();
        assert_eq!(entry.judge(7, true), Judgment::Duplicate);
        assert_eq!(entry.judge(8, false), Judgment::AskHost);
        assert_eq!(entry.judge(8, true), Judgment::Blocked);
    }

    #[test]
    fn a_judgment_covers_retransmissions_until_the_close_or_its_timeout() {
        let (entry, key) = (Entry::forwarded(), FlowKey::default());
        assert_eq!(entry.judge_at(7, false, Tick(120_000)), Judgment::Accepted);
        assert!(!note_reset(&entry, &key, || false), "this RST is from lb");
        assert_eq!(entry.judge_at(7, false, Tick(140_000)), Judgment::AskHost);

        let entry = Entry::forwarded();
        assert!(note_close(&entry, &key));
        assert!(!note_close(&entry, &key));
        assert_eq!(entry.judge(7, false), Judgment::AskHost);
    }

    #[test]
    fn the_proxy_only_steps_in_where_the_service_and_the_nic_allow_it() {
        assert!(!Entry::default().receive(&NO_FALLBACK));
        assert!(!Entry::default().receive(&Host(true, Detour::NONE, true)));
        assert!(Entry::default().receive(&Host(true, Detour::OTHER_NIC, false)));
    }

    #[test]
    fn a_null_route_keeps_a_client_from_the_kernel_path() {
        for has_fallback in [true, false] {
            let entry = Entry::sent();
            let host = Host(has_fallback, Detour::REDIRECTED, true);
            assert_eq!(entry.receive(&host), has_fallback);
            assert_eq!(entry.judge(7, true), Judgment::Blocked);
        }
    }

    #[test]
    fn no_order_of_syns_and_copies_gives_a_connection_to_both_paths() {
        const STEPS: u32 = 7;
        for mut order in 0..3_u32.pow(STEPS) {
            let entry = Entry::sent();
            let (mut in_kernel, mut in_proxy) = (false, false);
            for _ in 0..STEPS {
                match order % 3 {
                    0 => in_proxy |= entry.receive(&USUAL),
                    step => in_kernel |= entry.judge(7, step == 1) == Judgment::Accepted,
                }
                order /= 3;
            }
            assert!(!(in_kernel && in_proxy));
        }
    }

    #[test]
    fn a_delayed_syn_goes_to_the_proxy() {
        let entry = Entry::sent();
        assert_eq!(entry.judge(7, true), Judgment::Blocked);
        assert!(entry.receive(&USUAL));
        assert_eq!(entry.judge(7, false), Judgment::Proxied);
        assert!(!note_close(&entry, &FlowKey::default()));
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
                false => assert!(!entry.receive(&USUAL)),
            }
            assert_eq!(entry.judge(7, true), expected);
        }
    }

    #[test]
    fn without_a_fallback_a_late_acceptance_only_admits_a_retransmission() {
        for (sequence, expected) in [(7, Judgment::Accepted), (8, Judgment::AskHost)] {
            let entry = Entry::sent();
            assert_eq!(entry.judge(7, true), Judgment::Blocked);
            assert!(!entry.receive(&NO_FALLBACK));
            assert_eq!(entry.judge(sequence, false), expected);
        }
    }
}
