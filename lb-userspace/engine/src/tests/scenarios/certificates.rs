//! Servers whose certificates fail the verification.

use super::*;
use crate::{Certificate, Outcome};

impl TestAgent {
    /// Reports a check whose certificate has been rejected `since` then.
    fn fail_verification(&mut self, number: u8, since: Instant) -> Vec<Action> {
        let mut event = checked(self.now, number, Timeout);
        if let Event::Checked { report, .. } = &mut event {
            report.outcome = Outcome::TlsFailed;
            report.certificate = Some(Box::new(Certificate {
                rejected_since: Some(since),
                ..Certificate::default()
            }));
        }
        self.handle(event)
    }

    /// Reports a passed check of a replica, whose last full handshake was `at` this time.
    fn pass_verification(&mut self, number: u8, at: Instant) {
        let mut event = checked(self.now, number, Replica(Some(5)));
        if let Event::Checked { report, .. } = &mut event {
            report.certificate = Some(Box::new(Certificate {
                verified_at: Some(at),
                ..Certificate::default()
            }));
        }
        self.handle(event);
    }

    /// Lets these servers fail the verification in more than `fall` checks, and returns the actions.
    fn keep_failing_verification(&mut self, numbers: &[u8], since: Instant) -> Vec<Action> {
        let mut actions = Vec::new();
        for _ in 0..=pool().check.fall {
            actions.extend(self.wait(INTERVAL));
            for &number in numbers {
                actions.extend(self.fail_verification(number, since));
            }
        }
        actions
    }

    fn states_and_codes(&self) -> Vec<String> {
        let status = self.agent.status(self.now);
        let servers = status.pools[0].servers.iter();
        let describe =
            |it: &lb_api::ServerStatus| format!("{} {}", it.state, it.check.as_ref().unwrap().code);
        servers.map(describe).collect()
    }
}

#[test]
fn servers_stay_in_use_if_all_fail_the_verification_also_after_a_restart() {
    let mut test = TestAgent::with_leader(write_and_read());
    let earlier = test.now;
    test.wait(INTERVAL);
    let since = test.now;
    let mut actions = test.fail_verification(1, since);
    let is_check = |action: &&Action| matches!(action, Action::CheckNow { .. });
    assert_eq!(actions.iter().filter(is_check).count(), 2);
    // This check has resumed its session.
    test.pass_verification(2, earlier);
    actions.extend(test.keep_failing_verification(&[1, 2, 3], since));
    assert_eq!(reset_targets(&actions), []);
    assert_eq!(test.writer(), Some(1));
    assert_eq!(test.states_and_codes(), ["UP L7AUTH"; 3]);
    assert!(test.agent.status(test.now).pools[0].is_blind);
    let headline = test.agent.status(test.now).headline().unwrap();
    assert!(
        headline.contains("n1, n2 and n3 cannot be checked"),
        "{headline}"
    );

    (test.agent, _) = Agent::new(write_and_read(), test.agent.installed().clone(), test.now);
    let actions = test.keep_failing_verification(&[1, 2, 3], test.now);
    assert_eq!(reset_targets(&actions), []);
    assert_eq!(test.writer(), Some(1));
}

#[test]
fn a_server_is_down_while_another_one_passes_the_verification() {
    let mut test = TestAgent::with_leader(write_and_read());
    let since = test.now;
    test.fail_verification(1, since);
    test.wait(TICK);
    test.pass_verification(2, test.now);
    test.keep_failing_verification(&[1, 3], since);
    assert_eq!(test.writer(), None);
    let expected = ["DOWN L6RSP", "UP L7OK", "DOWN L6RSP"];
    assert_eq!(test.states_and_codes(), expected);

    // The last server gets its certificate from the new CA.
    test.keep_failing_verification(&[2, 1, 3], since);
    assert_eq!(test.writer(), Some(1));
    assert_eq!(test.states_and_codes(), ["UP L7AUTH"; 3]);
}

#[test]
fn the_only_server_of_a_pool_stays_in_use() {
    let mut config = write_and_read();
    for pool in config.pools.values_mut() {
        pool.servers.truncate(1);
    }
    let mut test = TestAgent::new(config);
    test.check(1, Leader(Some(5)));
    test.keep_failing_verification(&[1], test.now);
    assert_eq!(test.writer(), Some(1));
    assert_eq!(test.states_and_codes(), ["UP L7AUTH"]);
}

#[test]
fn servers_that_have_never_passed_the_verification_are_down() {
    let mut test = TestAgent::new(write_and_read());
    test.keep_failing_verification(&[1, 2, 3], test.now);
    assert_eq!(test.states_and_codes(), ["DOWN L6RSP"; 3]);
}
