//! The times of requests, and the warning about their failures.

use lb_api::LastMinute;

use super::*;
use crate::traffic::{Amount, FailureCause, Measure, Reading, Slot, Traffic, find_bucket};

const SECOND: Duration = Duration::from_secs(1);
const FAILS: &str = "service write fails: ";

/// An agent, and the counters of its service `write`.
struct Site {
    test: TestAgent,
    traffic: Traffic,
    counters: Reading,
}

impl Site {
    fn new() -> Self {
        let mut site = Self {
            test: TestAgent::with_leader(write_and_read()),
            traffic: Traffic::default(),
            counters: Reading::default(),
        };
        site.run(1, 0, 0);
        site
    }

    /// Counts for the service and for n1.
    fn count(&mut self, slot: Slot, amount: Amount) {
        let Reading { services, targets } = &mut self.counters;
        services
            .entry("write".into())
            .or_default()
            .add(slot, amount);
        let id = self.test.id(WRITE, 1);
        targets.entry(id).or_default().add(slot, amount);
    }

    fn count_times(&mut self, measure: Measure, count: u64, ms: u64) {
        let (index, micros) = find_bucket(Duration::from_millis(ms));
        let micros = micros * count;
        self.count(Slot::Time(measure, index), Amount { count, micros });
    }

    /// Has so many `good` and `failed` requests in each second. Returns the notices about the service,
    /// each with its second.
    fn run(&mut self, seconds: u32, good: u64, failed: u64) -> Vec<(u32, String)> {
        let mut found = Vec::new();
        for second in 1..=seconds {
            self.count_times(Measure::Write, good + failed, 1);
            let (count, micros) = (failed, 0);
            self.count(
                Slot::Failure(FailureCause::Status(500)),
                Amount { count, micros },
            );
            self.test.now += SECOND;
            let notices =
                (self.traffic).update(self.test.now, &self.test.agent, self.counters.clone());
            let texts = notices.iter().map(|it| (second, it.to_string()));
            found.extend(texts.filter(|(_, text)| !text.contains("at kv/n1")));
        }
        found
    }

    fn minute(&self) -> Option<LastMinute> {
        self.traffic.last_minute(self.test.now, &"write".into())
    }

    fn elect(&mut self, leader: u8, term: u64) {
        for number in (1..=3).filter(|&it| it != leader) {
            self.test.check(number, Replica(Some(term)));
        }
        self.test.check(leader, Leader(Some(term)));
        assert_eq!(self.test.writer(), Some(leader));
    }
}

#[test]
fn a_warning_needs_ten_failures_and_over_a_tenth() {
    for (good, failed, warns) in [
        (0, 9, false),
        (0, 10, true),
        (90, 10, false),
        (89, 10, true),
    ] {
        let mut site = Site::new();
        let notices = [site.run(1, good, failed), site.run(10, 0, 0)].concat();
        assert_eq!(notices.len(), usize::from(warns), "{good} {failed}");
        let minute = site.minute().unwrap();
        assert_eq!((minute.all.is_failing, minute.all.failed), (warns, failed));
        assert_eq!(minute.servers[0].all.is_failing, warns);
    }
}

#[test]
fn a_warning_names_the_status_and_ends_without_requests() {
    let mut site = Site::new();
    site.run(1, 5, 20);
    let begun = format!("{FAILS}20 of 25 requests in the last minute, mostly with 500");
    let ended = "service write no longer fails".to_owned();
    assert_eq!(site.run(70, 0, 0), [(2, begun), (60, ended)]);
    assert_eq!(site.minute(), None);
    assert_eq!(site.traffic.totals()[0].all.sum(Measure::Write).count, 25);
}

#[test]
fn an_outage_is_reported_within_ten_seconds_even_if_its_requests_are_few() {
    for failed in [10_000, 100, 3] {
        let mut site = Site::new();
        site.run(60, 10_000, 0);
        let notices = site.run(30, 0, failed);
        assert!(
            matches!(&notices[..], [(..=8, text)] if text.starts_with(FAILS)),
            "{notices:?}"
        );
        assert_eq!(site.run(60, 10_000, 0).len(), 1);
    }
}

#[test]
fn a_bad_second_of_a_busy_service_causes_no_warning() {
    let mut site = Site::new();
    site.run(60, 1000, 0);
    assert_eq!([site.run(1, 0, 1000), site.run(60, 1000, 0)].concat(), []);
}

#[test]
fn a_share_near_a_tenth_causes_one_event() {
    let mut site = Site::new();
    let notices = (0..100).flat_map(|_| [site.run(1, 80, 20), site.run(1, 100, 0)].concat());
    assert_eq!(notices.count(), 1);
}

#[test]
fn an_election_causes_no_warning_but_its_failures_are_shown() {
    let mut site = Site::new();
    for (leader, term) in [(2, 6), (3, 7)] {
        // The requests fail before the checks notice the election, and again at the replaced leader.
        let before = site.run(1, 0, 100);
        site.elect(leader, term);
        assert_eq!(
            [before, site.run(3, 0, 100), site.run(10, 1, 0)].concat(),
            []
        );
    }
    let minute = site.minute().unwrap();
    assert_eq!(
        (minute.all.failed, minute.servers[0].all.is_failing),
        (800, false)
    );
}

#[test]
fn a_leader_that_keeps_changing_hides_no_failures() {
    let mut site = Site::new();
    let mut notices = Vec::new();
    for (leader, term) in [2, 3].into_iter().cycle().zip(6..12) {
        site.elect(leader, term);
        notices.extend(site.run(4, 0, 100));
    }
    assert!(notices[0].1.starts_with(FAILS), "{notices:?}");
}

#[test]
fn failures_without_a_next_leader_cause_the_warning() {
    let mut site = Site::new();
    site.run(60, 1000, 0);
    site.test.check(1, Replica(Some(5)));
    let notices = site.run(20, 0, 10);
    assert!(matches!(notices[..], [(..=9, _)]), "{notices:?}");
}

#[test]
fn the_percentiles_are_times_that_requests_have_had() {
    let mut site = Site::new();
    site.count_times(Measure::Read, 97, 2);
    site.count_times(Measure::Write, 2, 3001);
    site.count_times(Measure::Write, 1, 200_000);
    site.count_times(Measure::Wait, 2, 341);
    site.run(4, 0, 0);
    let minute = site.minute().unwrap();
    assert_eq!(
        minute.to_string(),
        "0 of 100 failed; median/p99: reads 2.0ms/2.0ms, writes 3.0s/200s, in lb 0ms/341ms"
    );
    assert_eq!(minute.all.answer.unwrap().to_string(), "2.0ms/3.0s");
    assert_eq!(minute.all.rate, 25.0);
}

#[test]
fn the_totals_go_on_if_the_counters_of_a_target_begin_again() {
    let mut site = Site::new();
    site.run(1, 7, 0);
    site.counters.targets.clear();
    site.run(1, 2, 0);
    let totals = site.traffic.totals();
    assert_eq!(totals[0].servers[0].1.sum(Measure::Write).count, 9);
}
