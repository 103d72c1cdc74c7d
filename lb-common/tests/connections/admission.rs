//! Admission of new connections: access rules, rate limits and connection limits.

use lb_common::tables::queue::WaitingUntil;
use lb_common::tables::service::{Options, Rule, Service, ServiceId};
use lb_common::tables::target::{Mode, TargetId};
use lb_common::tables::verdict::{PacketAction, Reason, Verdict};
use lb_common::wire::addr::Ipv4;
use lb_common::wire::tcp::Flags;

use super::frame::Family as _;
use super::model::{Acknowledgment, Event, Setup, client_key};

type Model = super::model::Model<Ipv4>;

fn syn(model: &mut Model, client: u8) -> Verdict {
    let syn = Event::Client(client, Flags::SYN, Acknowledgment::Right);
    model.apply(&syn).expect("the event is a packet").verdict
}

fn change_services(model: &mut Model, change: impl Fn(&mut Service)) {
    model.tables.services.values_mut().for_each(change);
}

fn add_rule(model: &mut Model, client: u8, rule: Rule) {
    let source = client_key::<Ipv4>(client).source;
    model.tables.rules.insert((ServiceId(1), source), rule);
}

#[test]
fn a_deny_rule_applies_to_its_address_and_service_only() {
    let mut model = Model::new(Setup::default());
    add_rule(&mut model, 0, Rule::DENY);
    assert_eq!(syn(&mut model, 0).reason, Reason::Opened, "no rules");
    let mut model = Model::new(Setup::default());
    add_rule(&mut model, 0, Rule::DENY);
    change_services(&mut model, |service| service.options = Options::HAS_RULES);
    let denied = syn(&mut model, 0);
    assert_eq!(
        (denied.reason, denied.action()),
        (Reason::Denied, PacketAction::Drop)
    );
    assert_eq!(syn(&mut model, 1).reason, Reason::Opened);
    // Client 5 has the address of client 1, but uses another service.
    add_rule(&mut model, 1, Rule::DENY);
    assert_eq!(syn(&mut model, 5).reason, Reason::Opened);
    assert!(model.tables.sources.borrow().is_empty());
}

#[test]
fn with_deny_by_default_only_allowed_addresses_connect() {
    let mut model = Model::new(Setup::default());
    add_rule(&mut model, 0, Rule::ALLOW);
    let options = Options::HAS_RULES.with(Options::DENY_BY_DEFAULT, true);
    change_services(&mut model, |service| service.options = options);
    assert_eq!(syn(&mut model, 0).reason, Reason::Opened);
    assert_eq!(syn(&mut model, 1).reason, Reason::Denied);
}

#[test]
fn a_private_client_connects_unless_a_rule_of_the_service_denies_it() {
    let mut model = Model::new(Setup::default());
    for client in [0, 1] {
        let source = client_key::<Ipv4>(client).source;
        let key = (ServiceId::PRIVATE, source);
        model.tables.rules.insert(key, Rule::ALLOW);
    }
    add_rule(&mut model, 1, Rule::DENY);
    add_rule(&mut model, 2, Rule::ALLOW);
    change_services(&mut model, |service| {
        service.options = Options::DENY_BY_DEFAULT;
    });
    let reasons = [0, 1, 2, 3].map(|client| syn(&mut model, client).reason);
    let (opened, denied) = (Reason::Opened, Reason::Denied);
    assert_eq!(reasons, [opened, denied, opened, denied]);
}

#[test]
fn a_source_is_rate_limited_after_its_burst() {
    let mut model = Model::new(Setup {
        source_interval: 1000,
        ..Setup::default()
    });
    // Clients 0 and 4 have the same address, and a burst of two.
    assert_eq!(syn(&mut model, 0).reason, Reason::Opened);
    assert_eq!(syn(&mut model, 4).reason, Reason::Opened);
    model.apply(&Event::Client(0, Flags::RST, Acknowledgment::Right));
    let third = syn(&mut model, 0);
    assert_eq!(
        (third.reason, third.action()),
        (Reason::SourceRate, PacketAction::Drop)
    );
    assert_eq!(syn(&mut model, 1).reason, Reason::Opened, "other address");
    model.apply(&Event::Wait(999));
    assert_eq!(syn(&mut model, 0).reason, Reason::SourceRate);
    model.apply(&Event::Wait(1));
    assert_eq!(syn(&mut model, 0).reason, Reason::Opened);
}

#[test]
fn a_retransmitted_syn_does_not_count_for_the_rate() {
    let mut model = Model::new(Setup {
        source_interval: 1000,
        ..Setup::default()
    });
    assert_eq!(syn(&mut model, 0).reason, Reason::Opened);
    for _ in 0..10 {
        assert_eq!(syn(&mut model, 0).reason, Reason::SynUnanswered);
    }
    assert_eq!(syn(&mut model, 4).reason, Reason::Opened);
}

#[test]
fn the_connection_limit_of_a_source_is_enforced() {
    let mut model = Model::new(Setup {
        source_max: 1,
        ..Setup::default()
    });
    assert!(model.connect(0).is_some());
    assert_eq!(syn(&mut model, 4).reason, Reason::SourceFull);
    assert!(model.connect(1).is_some(), "other address");
    model.apply(&Event::Client(0, Flags::RST, Acknowledgment::Right));
    assert!(model.connect(4).is_some(), "client 0 has closed");
}

#[test]
fn the_connection_limit_of_a_service_is_enforced() {
    let mut model = Model::new(Setup {
        service_max: 2,
        ..Setup::default()
    });
    assert!(model.connect(0).is_some() && model.connect(1).is_some());
    let third = syn(&mut model, 2);
    assert_eq!(
        (third.reason, third.action()),
        (Reason::ServiceFull, PacketAction::Reset)
    );
    assert!(model.connect(5).is_some(), "another service");
}

#[test]
fn a_connection_waits_if_the_service_has_a_queue_and_no_server() {
    let setup = Setup {
        queue: true,
        service_max: 1,
        source_max: 1,
        ..Setup::default()
    };
    let mut model = Model::new(setup);
    assert!(model.connect(0).is_some());
    let full = syn(&mut model, 1);
    assert_eq!(
        (full.reason, full.refusal, full.action()),
        (Reason::Queued, Reason::ServiceFull, PacketAction::Drop)
    );
    // Client 4 has the same address as client 0.
    assert_eq!(syn(&mut model, 4).reason, Reason::SourceFull);
    let mut model = Model::new(setup);
    for target in 1..=3 {
        model.apply(&Event::Accept(target, false));
    }
    let no_target = syn(&mut model, 1);
    assert_eq!(
        (no_target.reason, no_target.refusal),
        (Reason::Queued, Reason::NoTarget)
    );
}

#[test]
fn a_new_connection_does_not_overtake_those_that_wait_for_a_full_service() {
    let mut model = Model::new(Setup {
        queue: true,
        ..Setup::default()
    });
    let until = WaitingUntil::after(model.now);
    model.tables.waiting_until.insert(ServiceId(1), until);
    let new = syn(&mut model, 1);
    assert_eq!(
        (new.reason, new.refusal),
        (Reason::Queued, Reason::ServiceFull)
    );
    model.apply(&Event::Wait(200_000));
    assert_eq!(syn(&mut model, 1).reason, Reason::Opened);
}

#[test]
fn the_total_connection_limit_is_enforced() {
    let mut model = Model::new(Setup {
        connections_max: 2,
        silent: true,
        ..Setup::default()
    });
    assert!(model.connect(0).is_some() && model.connect(5).is_some());
    let third = syn(&mut model, 2);
    assert_eq!(
        (third.reason, third.action()),
        (Reason::TableFull, PacketAction::Drop)
    );
}

#[test]
fn drop_no_target_and_drop_full_are_separate_options() {
    for (options, action) in [
        (Options::DROP_NO_TARGET, PacketAction::Drop),
        (Options::DROP_FULL, PacketAction::Reset),
    ] {
        let mut model = Model::new(Setup::default());
        change_services(&mut model, |service| service.options = options);
        for target in 1..=3 {
            model.apply(&Event::Accept(target, false));
        }
        let refused = syn(&mut model, 0);
        assert_eq!(
            (refused.reason, refused.action()),
            (Reason::NoTarget, action)
        );
    }
}

#[test]
fn all_ports_of_all_snat_addresses_are_used() {
    let mut model = Model::new(Setup::default());
    for slot in 0..4 {
        model.apply(&Event::Slot(ServiceId(1), slot, 1));
        model.apply(&Event::Slot(ServiceId(2), slot, 1));
    }
    let verdicts: Vec<_> = (0..6).map(|client| syn(&mut model, client)).collect();
    let opened = verdicts.iter().filter(|v| v.reason == Reason::Opened);
    // Two addresses with two ports each. Each port is tried several times, in random order.
    assert_eq!(opened.count(), 4, "{verdicts:?}");
    for refused in verdicts.iter().filter(|v| v.reason != Reason::Opened) {
        assert_eq!(refused.reason, Reason::PortsExhausted);
        // Both services use the same server.
        let server = model.tables.targets[&refused.target].server;
        assert_eq!(server, model.tables.targets[&TargetId(1)].server);
    }
    let pending = model.tables.half_open.borrow();
    let addresses = [101, 102].map(|last| Ipv4::ending_in([10, 0, 0, last]));
    for address in addresses {
        let used = pending
            .iter()
            .filter(|(key, p)| model.rewrite(key, &p.flow).source == address);
        assert_eq!(used.count(), 2, "{address:?}");
    }
}

#[test]
fn a_connection_that_is_not_translated_needs_no_port() {
    let mut model = Model::new(Setup {
        modes: [Mode::Dsr; 3],
        ..Setup::default()
    });
    for client in 0..6 {
        assert!(model.connect(client).is_some());
    }
    assert_eq!(model.flows().len(), 6);
    assert!(model.tables.half_open.borrow().is_empty());
}
