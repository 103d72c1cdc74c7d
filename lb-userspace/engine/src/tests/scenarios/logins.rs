//! Servers that reject the login of a check, or have no room for it.

use super::*;
use crate::Outcome;

const REJECTIONS: [Outcome; 2] = [Outcome::LoginRejected, Outcome::TooManyConnections];

impl TestAgent {
    fn reject(&mut self, number: u8, outcome: Outcome) -> Vec<Action> {
        let mut event = checked(self.now, number, NotChecked);
        if let Event::Checked { report, .. } = &mut event {
            report.outcome = outcome;
        }
        self.handle(event)
    }

    fn first_server(&self) -> (ServerState, String) {
        let server = &self.agent.status(self.now).pools[0].servers[0];
        (server.state, server.check.as_ref().unwrap().code.clone())
    }
}

#[test]
fn a_leader_that_rejects_checks_keeps_its_clients_until_another_server_leads() {
    for outcome in REJECTIONS {
        let mut test_agent = TestAgent::with_leader(write_and_read());
        for _ in 0..100 {
            let mut actions = test_agent.reject(1, outcome);
            test_agent.check(2, Replica(Some(5)));
            actions.extend(test_agent.wait(INTERVAL));
            assert_eq!(reset_targets(&actions), []);
        }
        assert_eq!(test_agent.writer(), Some(1));
        assert_eq!(
            test_agent.first_server(),
            (ServerState::Up, outcome.code().to_owned())
        );
        test_agent.check(2, Leader(Some(6)));
        assert_eq!(test_agent.writer(), Some(2));
    }
}

#[test]
fn a_rejected_first_check_is_shown_at_once_and_delays_no_decision() {
    for outcome in REJECTIONS {
        let mut test_agent = TestAgent::new(write_and_read());
        test_agent.reject(1, outcome);
        assert_eq!(
            test_agent.first_server(),
            (ServerState::Down, outcome.code().to_owned())
        );
        test_agent.check(2, Leader(Some(5)));
        test_agent.check(3, Replica(Some(5)));
        assert_eq!(test_agent.writer(), Some(2));
    }
}

#[test]
fn waiting_connections_speed_up_the_checks_of_servers_that_admit_them() {
    let intervals = |actions: Vec<Action>| -> Vec<(String, CheckInterval)> {
        let changes = actions.into_iter().filter_map(|action| match action {
            Action::SetCheckInterval {
                server, interval, ..
            } => Some((server.to_string(), interval)),
            _ => None,
        });
        changes.collect()
    };
    let waiting = |ports: &[u16]| Event::Waiting {
        services: ports.iter().map(|&port| vip(port)).collect(),
    };
    let both = |interval| [("n1".to_owned(), interval), ("n2".to_owned(), interval)];
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.reject(3, Outcome::LoginRejected);
    // The leader may refuse clients while its own check hangs.
    let replica = [("n2".to_owned(), CheckInterval::Queue)];
    assert_eq!(intervals(test_agent.handle(waiting(&[WRITE]))), replica);
    test_agent.handle(waiting(&[]));
    test_agent.check(1, Replica(Some(5)));
    assert_eq!(
        intervals(test_agent.handle(waiting(&[WRITE]))),
        both(CheckInterval::Queue)
    );
    assert_eq!(
        intervals(test_agent.handle(waiting(&[]))),
        both(CheckInterval::Fast)
    );
}
