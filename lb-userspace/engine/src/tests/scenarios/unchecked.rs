//! `check.unchecked_timeout`: the writes stop if rejected checks would hide a failover.

use std::sync::Arc;

use lb_config::{Clock, Evidence, UncheckedTimeout};

use super::sentinels::{agent_with_named_leader, sentinel_event, watched};
use super::*;
use crate::Outcome::{self, LoginRejected, TooManyConnections};
use crate::WatchReport::SentinelWithholds;
use crate::record::Records;

const LIMIT: u64 = 600;
const SECOND: Duration = Duration::from_secs(1);

fn primary_with(change: impl Fn(&mut lb_config::Pool)) -> Config {
    let mut config = clusters::config_with(Evidence::Claim);
    config.pools.values_mut().for_each(change);
    config
}

fn start() -> TestAgent {
    TestAgent::with_leader(primary_with(|_| ()))
}

/// Returns an agent whose writes have stopped.
fn stopped() -> TestAgent {
    let mut test = start();
    test.reject_all(LIMIT + 1);
    assert_eq!(test.writer(), None);
    test
}

impl TestAgent {
    /// Gives each server its outcome once a second.
    fn reject_for(&mut self, outcomes: &[Outcome], seconds: u64) -> Vec<Action> {
        let mut actions = Vec::new();
        for _ in 0..seconds {
            for (number, &outcome) in (1..).zip(outcomes) {
                actions.extend(self.reject(number, outcome));
            }
            actions.extend(self.wait(SECOND));
        }
        actions
    }

    fn reject_all(&mut self, seconds: u64) -> Vec<Action> {
        self.reject_for(&[LoginRejected; 3], seconds)
    }

    /// Lets one server answer at each interval, while the others reject the login.
    fn admit_only(&mut self, number: u8, response: Response, seconds: u32) {
        let end = self.now + seconds * SECOND;
        while self.now < end {
            self.check(number, response);
            for other in (1..=3).filter(|&other| other != number) {
                self.reject(other, LoginRejected);
            }
            self.wait(INTERVAL);
        }
    }

    fn seconds_left(&self) -> Option<u64> {
        let left = self.agent.status(self.now).pools[0].writes_stop_in_ms;
        left.map(|ms| ms.div_ceil(1000))
    }

    fn reconfigure(&mut self, config: Config) {
        let config = Box::new(config);
        self.handle(Event::Configured { config });
    }

    /// Starts another agent with the saved record, `downtime` later. A reboot loses the tables.
    fn restart_after(&mut self, clock: &mut Clock, downtime: Duration, is_reboot: bool) {
        let advance = |clock: &mut Clock, now: Instant| {
            let ms = (now - clock.now).as_millis();
            clock.now = now;
            clock.unix_ms += ms as u64;
            clock.uptime_ms += ms as i64;
        };
        let pool = "kv".into();
        advance(clock, self.now);
        let saved = serde_json::to_string(&self.agent.dated_record(&pool, *clock)).unwrap();
        let records = Records::from([(pool.clone(), serde_json::from_str(&saved).unwrap())]);
        self.now += downtime;
        advance(clock, self.now);
        let mut tables = self.agent.installed().clone();
        if is_reboot {
            (tables, clock.uptime_ms) = (KernelTables::default(), 0);
            clock.boot_id += 1;
        }
        let config = self.agent.config().clone();
        self.agent = Agent::with_records(config, tables, records, Arc::default(), self.now).0;
        self.agent.dated_record(&pool, *clock);
        for number in 1..=3 {
            self.handle(route_event(number));
        }
    }
}

#[test]
fn the_writes_stop_after_a_countdown_and_the_reads_go_on() {
    let mut test = start();
    let writers = test.id(WRITE, 1);
    assert_eq!(test.seconds_left(), None);
    assert_eq!(reset_targets(&test.reject_all(LIMIT - 1)), []);
    assert_eq!((test.writer(), test.seconds_left()), (Some(1), Some(1)));
    assert!(test.concerns().contains("The writes of kv stop in 1s"));

    let actions = test.wait(SECOND);
    assert_eq!(reset_targets(&actions), [writers]);
    assert_eq!(problems_with(&actions, |_| true).len(), 1);
    assert_eq!((test.writer(), test.seconds_left()), (None, Some(0)));
    assert_eq!(test.targets(READ), [2, 3]);
    let concerns = test.concerns();
    assert!(concerns.contains("rejected for check.unchecked_timeout"));

    test.check(1, Leader(Some(5)));
    test.check(2, Replica(Some(5)));
    test.check(3, Replica(Some(5)));
    assert_eq!((test.writer(), test.seconds_left()), (Some(1), None));
    test.reject_all(1);
    assert_eq!(test.seconds_left(), Some(LIMIT - 1));
}

#[test]
fn a_full_leader_and_a_fault_of_this_host_start_no_countdown() {
    for outcomes in [
        [TooManyConnections; 3],
        [TooManyConnections, LoginRejected, LoginRejected],
        [Outcome::Busy, LoginRejected, LoginRejected],
        [Outcome::NotChecked; 3],
        [Outcome::NotChecked, LoginRejected, LoginRejected],
    ] {
        let mut test = start();
        assert_eq!(reset_targets(&test.reject_for(&outcomes, LIMIT + 1)), []);
        assert_eq!((test.writer(), test.seconds_left()), (Some(1), None));
    }
}

#[test]
fn a_server_that_can_be_checked_ends_the_countdown() {
    let mut test = start();
    test.reject_all(LIMIT - 1);
    test.admit_only(3, Replica(Some(5)), 2);
    assert_eq!((test.writer(), test.seconds_left()), (Some(1), None));
}

#[test]
fn a_single_server_keeps_the_writes_even_if_it_has_two_addresses() {
    for addresses in [1, 2] {
        let mut test = TestAgent::new(primary_with(|pool| pool.servers.truncate(addresses)));
        for number in (1..).take(addresses) {
            test.answer(number, Leader(Some(5)), |report| {
                report.identity.server = Some("only".into());
            });
        }
        test.reject_for(&[LoginRejected; 2][..addresses], LIMIT + 1);
        assert_eq!((test.writer(), test.seconds_left()), (Some(1), None));
    }
}

#[test]
fn only_another_timeout_makes_a_reload_return_the_writes() {
    let hour = UncheckedTimeout::After(Duration::from_hours(1));
    for (timeout, left) in [(UncheckedTimeout::Off, None), (hour, Some(3600 - 603))] {
        let mut test = stopped();
        test.reconfigure(primary_with(|pool| pool.check.rise = 1));
        test.reject_all(1);
        assert_eq!(test.writer(), None);
        test.reconfigure(primary_with(|pool| pool.check.unchecked_timeout = timeout));
        test.reject_all(1);
        assert_eq!((test.writer(), test.seconds_left()), (Some(1), left));
    }
}

#[test]
fn a_restart_of_the_servers_does_not_interrupt_the_time() {
    let mut test = start();
    test.reject_all(LIMIT - 10);
    test.reject_for(&[Outcome::Refused; 3], 5);
    test.reject_all(1);
    assert_eq!((test.writer(), test.seconds_left()), (Some(1), Some(4)));
    test.reject_all(4);
    test.reject_for(&[Outcome::Refused; 3], 5);
    test.reject_for(&[TooManyConnections; 3], 1);
    assert_eq!(test.writer(), None);
}

#[test]
fn the_next_agent_continues_the_countdown_and_keeps_the_writes_stopped() {
    for is_reboot in [false, true] {
        let mut test = start();
        let mut clock = clock();
        clock.now = test.now;
        test.reject_all(LIMIT - 100);
        test.restart_after(&mut clock, 90 * SECOND, is_reboot);
        test.reject_all(1);
        assert_eq!((test.writer(), test.seconds_left()), (Some(1), Some(9)));
        test.reject_all(9);
        test.restart_after(&mut clock, SECOND, is_reboot);
        for number in 1..=3 {
            test.reject(number, LoginRejected);
            assert_eq!(test.writer(), None);
        }
        test.restart_after(&mut clock, SECOND, is_reboot);
        test.check(1, Leader(Some(5)));
        test.check(2, Replica(Some(5)));
        test.check(3, Replica(Some(5)));
        assert_eq!(test.writer(), Some(1));
        test.restart_after(&mut clock, SECOND, is_reboot);
        assert_eq!(test.seconds_left(), None);
    }
}

#[test]
fn a_pause_does_not_keep_the_writers() {
    let mut test = start();
    let writers = test.id(WRITE, 1);
    test.reject_all(LIMIT - 1);
    let mut config = primary_with(|_| ());
    config.services.get_mut("write").unwrap().pause = Some(lb_config::Pause {
        until: test.now + 5 * SECOND,
        reset_at: None,
        is_handover: false,
    });
    test.reconfigure(config);
    assert_eq!(reset_targets(&test.reject_all(2)), [writers]);
    test.reject_all(5);
    assert_eq!(test.writer(), None);
}

#[test]
fn a_replaced_leader_gets_no_writes_by_accepting_the_login_first() {
    let mut test = stopped();
    test.check(1, Leader(Some(5)));
    test.wait(SECOND);
    assert_eq!(test.writer(), None);
    test.check(2, Leader(Some(6)));
    test.check(3, Replica(Some(6)));
    assert_eq!(test.writer(), Some(2));
}

#[test]
fn a_server_that_goes_on_rejecting_only_delays_the_writes() {
    let mut test = stopped();
    test.admit_only(1, Leader(Some(5)), 6);
    assert_eq!(test.writer(), None);
    test.admit_only(1, Leader(Some(5)), 2);
    assert_eq!((test.writer(), test.seconds_left()), (Some(1), None));
}

#[test]
fn the_writes_return_when_the_sentinels_are_heard() {
    let mut test = agent_with_named_leader();
    test.reject_all(LIMIT + 1);
    for (number, response) in [(1, Leader(None)), (2, Leader(None)), (3, Replica(None))] {
        test.answer(number, response, |_| ());
        assert_eq!(test.writer(), None);
    }
    test.handle(sentinel_event(2, 2, 6));
    test.handle(sentinel_event(3, 2, 6));
    assert_ne!(test.writer(), Some(1));
    test.answer(2, Leader(None), |_| ());
    assert_eq!(test.writer(), Some(2));
}

impl TestAgent {
    /// Lets only the primary answer. Its own Sentinel names it, and each second has one more `event`.
    fn admit_primary(&mut self, seconds: u64, event: impl Fn() -> Event) {
        for _ in 0..seconds {
            self.handle(sentinel_event(1, 1, 5));
            self.handle(event());
            self.admit_only(1, Leader(None), 1);
        }
    }
}

#[test]
fn the_sentinels_depose_a_primary_whose_successor_rejects_the_login() {
    let mut test = agent_with_named_leader();
    test.admit_primary(LIMIT + 1, || sentinel_event(1, 1, 5));
    assert_eq!((test.writer(), test.seconds_left()), (Some(1), None));
    test.admit_primary(1, || sentinel_event(1, 2, 6));
    assert_eq!(test.writer(), None);
    test.admit_primary(60, || sentinel_event(1, 1, 5));
    assert_eq!(test.writer(), None);
}

#[test]
fn the_time_runs_while_only_a_primary_answers_that_has_lost_a_sentinel() {
    let mut test = agent_with_named_leader();
    // This is usual if a replica is cut off.
    test.admit_primary(10, || watched(2, SentinelWithholds));
    assert_eq!(test.seconds_left(), None);
    test.admit_primary(10, || watched(1, SentinelWithholds));
    assert!(test.writer() == Some(1) && test.seconds_left().is_some());
    test.admit_primary(LIMIT, || watched(1, SentinelWithholds));
    assert_eq!(test.writer(), None);
    test.admit_primary(20, || sentinel_event(1, 1, 5));
    assert_eq!((test.writer(), test.seconds_left()), (Some(1), None));
}

#[test]
fn no_time_runs_for_a_lost_sentinel_while_a_replica_answers() {
    let mut test = agent_with_named_leader();
    test.handle(watched(1, SentinelWithholds));
    test.reject(2, LoginRejected);
    assert_eq!(test.seconds_left(), None);
}

#[test]
fn no_time_runs_while_another_balancer_can_check() {
    let mut test = start();
    test.reject_all(10);
    test.hear(&start().testimony());
    assert_eq!(test.seconds_left(), None);
    drop(test.agent.lose_peer(test.now, [10, 0, 0, 2].into()));
    assert_eq!(test.seconds_left(), Some(LIMIT));
}

#[test]
fn a_balancer_whose_checks_are_rejected_stops_the_writes_with_its_peer() {
    let mut test = start();
    test.hear(&stopped().testimony());
    assert_eq!(test.writer(), Some(1));
    test.reject_all(1);
    assert_eq!(test.writer(), None);
}
