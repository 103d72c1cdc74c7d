//! The history of the load, for the charts of a newly opened page. It has the total load of the
//! last minutes, the average total load in each minute of the last day, and the new connections of
//! each service.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use lb_config::ServiceName;
use serde::Serialize;

use super::page_state::{Load, Usage, to_json};

/// Time span of the total load.
const SPAN: Duration = Duration::from_mins(5);
/// Time span of the small charts of each service.
const TRENDS_SPAN: Duration = Duration::from_mins(1);
/// Time span of the averages.
const DAY: Duration = Duration::from_hours(24);
const MINUTE_MS: u64 = 60_000;
/// Minimum time between two points.
const STEP: Duration = Duration::from_millis(900);

/// The load over time. The oldest point is first.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct LoadHistory(VecDeque<Point>);

#[derive(Clone, Copy, Debug, Serialize)]
struct Point {
    /// Unix time.
    at: u64,
    #[serde(flatten)]
    load: Load,
}

impl LoadHistory {
    /// Adds the load at a point in Unix time, and removes old points.
    pub(super) fn add(&mut self, at: u64, load: Load) {
        self.0
            .retain(|point| !differs_by_more_than(point.at, at, SPAN));
        if self
            .0
            .back()
            .is_none_or(|last| differs_by_more_than(last.at, at, STEP))
        {
            self.0.push_back(Point { at, load });
        }
    }
}

/// The average load of each minute. The oldest minute is first.
#[derive(Clone, Debug, Default)]
pub(super) struct MinuteHistory(VecDeque<Minute>);

#[derive(Clone, Copy, Debug)]
struct Minute {
    /// Unix time of the first measurement.
    at: u64,
    /// Sum of all measurements.
    sum: Load,
    measurements: u64,
}

impl MinuteHistory {
    /// Adds the load at a point in Unix time, and removes old minutes.
    pub(super) fn add(&mut self, at: u64, load: Load) {
        self.0
            .retain(|minute| !differs_by_more_than(minute.at, at, DAY));
        match self.0.back_mut() {
            Some(last) if last.at / MINUTE_MS == at / MINUTE_MS => {
                last.sum += load;
                last.measurements += 1;
            }
            _ => self.0.push_back(Minute {
                at,
                sum: load,
                measurements: 1,
            }),
        }
    }

    /// Returns the averages as points of a chart.
    pub(super) fn to_json(&self) -> String {
        let points = self.0.iter().map(|minute| Point {
            at: minute.at,
            load: minute.sum / minute.measurements,
        });
        to_json(&points.collect::<Vec<_>>())
    }
}

/// New connections of each service over time. The oldest point is first.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct ServiceTrends {
    /// Unix time of each point.
    at: VecDeque<u64>,
    /// New connections per second of each service. The lists end at the last point in `at`. Missing
    /// values and missing services are 0.
    opened: BTreeMap<ServiceName, VecDeque<f32>>,
}

impl ServiceTrends {
    /// Adds the load at a point in Unix time, and removes old points.
    pub(super) fn add(&mut self, at: u64, services: &BTreeMap<ServiceName, Usage>) {
        while self
            .at
            .front()
            .is_some_and(|&oldest| differs_by_more_than(oldest, at, TRENDS_SPAN))
        {
            self.at.pop_front();
        }
        if self
            .at
            .back()
            .is_none_or(|&last| differs_by_more_than(last, at, STEP))
        {
            self.at.push_back(at);
            for (name, usage) in services {
                let opened = usage.load.opened as f32;
                match self.opened.get_mut(name) {
                    Some(trend) => trend.push_back(opened),
                    None if opened == 0.0 => {}
                    None => drop(self.opened.insert(name.clone(), [opened].into())),
                }
            }
        }
        let point_count = self.at.len();
        self.opened.retain(|name, trend| {
            trend.drain(..trend.len().saturating_sub(point_count));
            services.contains_key(name) && trend.iter().any(|&opened| opened > 0.0)
        });
    }
}

/// Returns true if two points in Unix time differ by more than `span`, in either direction. After
/// the clock was set back, old points are in the future.
fn differs_by_more_than(value: u64, other: u64, span: Duration) -> bool {
    u128::from(value.abs_diff(other)) > span.as_millis()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn five_minutes_are_kept_at_any_interval_and_after_clock_changes() {
        let mut history = LoadHistory::default();
        let start_and_length = |history: &LoadHistory| (history.0[0].at, history.0.len());
        for tenth in 0..10_000 {
            history.add(1_000_000 + tenth * 100, Load::default());
        }
        let (first, length) = start_and_length(&history);
        assert!((1_699_000..1_701_000).contains(&first), "{first}");
        assert!((290..=334).contains(&length), "{length}");
        // The clock is set back by an hour.
        history.add(10_000, Load::default());
        assert_eq!(start_and_length(&history), (10_000, 1));
    }

    #[test]
    fn a_day_has_an_average_for_each_minute() {
        const START: u64 = 1_000_000 * MINUTE_MS;
        let mut history = MinuteHistory::default();
        let load = |opened: u64| Load {
            opened: opened as f64 / 100.0,
            ..Load::default()
        };
        for second in (0..2 * 24 * 3600).step_by(10) {
            history.add(START + second * 1000, load(second % 60));
        }
        assert_eq!(history.0.len(), 1440);
        history.add(START + 2 * 24 * 3600 * 1000, load(7));
        let points: Vec<serde_json::Value> = serde_json::from_str(&history.to_json()).unwrap();
        assert_eq!(points[0]["opened"], 0.25);
        assert_eq!(points.last().unwrap()["opened"], 0.07);
        // The clock is set back.
        history.add(1000, load(1));
        assert_eq!(history.0.len(), 1);
    }

    #[test]
    fn only_services_with_connections_in_the_last_minute_are_kept() {
        let (busy, late, idle) = ("busy".into(), "late".into(), "idle".into());
        let mut trends = ServiceTrends::default();
        let mut add = |second: u64, opened: [u64; 3]| {
            let loads = opened.map(|opened| {
                let mut usage = Usage::default();
                usage.load.opened = opened as f64;
                usage
            });
            let services = [&busy, &late, &idle]
                .into_iter()
                .cloned()
                .zip(loads)
                .collect();
            trends.add(1_000_000 + second * 1000, &services);
            trends.clone()
        };
        for second in 0..100 {
            add(second, [second, 0, 0]);
        }
        let found = add(100, [100, 7, 0]);
        assert_eq!(found.at.len(), 61);
        let expected: Vec<f32> = (40..=100_u8).map(f32::from).collect();
        assert_eq!(found.opened[&busy], expected);
        assert_eq!(found.opened[&late], [7.0]);
        assert!(!found.opened.contains_key(&idle));
        // A service that has become idle is removed.
        for second in 101..=161 {
            add(second, [1, 0, 0]);
        }
        assert_eq!(add(162, [1, 0, 0]).opened.len(), 1);
        // The clock is set back by an hour.
        trends.add(10_000, &BTreeMap::new());
        assert_eq!((trends.at.len(), trends.opened.len()), (1, 0));
    }
}
