//! Services that use another port of the pool's servers: `server_port`.

use super::*;

const OTHER_PORT: u16 = 5433;

fn two_ports() -> Config {
    config(&[
        service("write", WRITE, Route::Leader),
        service("read", READ, Route::Any),
        Service {
            server_port: Some(OTHER_PORT),
            ..service("admin", 8082, Route::Any)
        },
    ])
}

fn targets_at_other_port(test_agent: &TestAgent) -> Vec<(TargetId, u8)> {
    let installed = test_agent.agent.installed();
    let selectable = installed.selectable(vip(8082)).into_iter();
    let targets = selectable.map(|id| {
        let address = installed.targets[&id].server;
        assert_eq!(address.port(), OTHER_PORT);
        let number = (1..=3).find(|&number| server_address(number).ip() == address.ip());
        (id, number.unwrap())
    });
    targets.collect()
}

#[test]
fn one_check_decides_for_both_ports() {
    let mut test_agent = TestAgent::with_leader(two_ports());
    assert_eq!(test_agent.targets(READ), [1, 2, 3]);
    let targets = targets_at_other_port(&test_agent);
    assert_eq!(targets.len(), 3);
    for &(id, number) in &targets {
        let (service, name) = test_agent.agent.target_names(id).unwrap();
        assert_eq!(
            (service.as_str(), name.as_str()),
            ("admin", &*format!("n{number}"))
        );
    }
    let second = targets.iter().find(|(_, number)| *number == 2).unwrap().0;
    let reset_ids = reset_targets(&test_agent.fail(2, Refused));
    let expected = BTreeSet::from([second, test_agent.id(READ, 2)]);
    assert_eq!(BTreeSet::from_iter(reset_ids), expected);
    assert_eq!(test_agent.targets(READ), [1, 3]);
    assert_eq!(targets_at_other_port(&test_agent).len(), 2);
}

#[test]
fn a_restart_keeps_the_targets_at_the_other_port() {
    let test_agent = TestAgent::with_leader(two_ports());
    let before = targets_at_other_port(&test_agent);
    let mut restarted = TestAgent::adopting(two_ports(), test_agent.agent.installed().clone());
    assert_eq!(targets_at_other_port(&restarted), before);
    restarted.check(1, Leader(Some(5)));
    assert_eq!(targets_at_other_port(&restarted), before);
}

#[test]
fn a_changed_server_port_drains_the_old_one() {
    let mut test_agent = TestAgent::with_leader(two_ports());
    let before = targets_at_other_port(&test_agent);
    let mut config = two_ports();
    config.services.get_mut("admin").unwrap().server_port = None;
    let config = Box::new(config);
    test_agent.handle(Event::Configured { config });
    assert_eq!(test_agent.targets(8082), [1, 2, 3]);
    let mut reset_ids = BTreeSet::new();
    for _ in 0..DRAIN.div_duration_f64(INTERVAL) as usize + 2 {
        reset_ids.extend(reset_targets(&test_agent.wait(INTERVAL)));
        for (number, response) in [
            (1, Leader(Some(5))),
            (2, Replica(Some(5))),
            (3, Replica(Some(5))),
        ] {
            reset_ids.extend(reset_targets(&test_agent.check(number, response)));
        }
    }
    assert_eq!(reset_ids, before.into_iter().map(|(id, _)| id).collect());
}
