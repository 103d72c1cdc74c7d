//! Compares paths by measuring them in turns. The speed of a shared machine changes within seconds,
//! so only measurements that are close in time can be compared.
//!
//! A round has one short turn for each path, in random order. A ratio is first calculated within
//! each round, and its confidence interval comes from a bootstrap over blocks of rounds.

use std::time::{Duration, Instant};

use anyhow::Result;
use fastrand::Rng;
use lb_lab::wait::interrupted;

/// Seed of all random choices, so that a run can be repeated.
const SEED: u64 = 45;
/// Number of rounds that the bootstrap keeps together, because their noise is not independent.
const BLOCK: usize = 5;
/// With fewer blocks, the bootstrap would give an interval that is too narrow.
const BLOCKS_MIN: usize = 4;
const RESAMPLES: usize = 1000;

/// When a measurement ends: at the first of both limits, but after at least one round.
#[derive(Debug, Clone, Copy)]
pub struct Limit {
    /// Number of rounds.
    pub rounds: usize,
    /// Duration of all rounds.
    pub time: Duration,
}

/// Calls `turn` with the index of each path in each round. Returns the results of each path, in the
/// order of the rounds.
pub fn measure<T>(
    paths: usize,
    limit: Limit,
    mut turn: impl FnMut(usize) -> Result<T>,
) -> Result<Vec<Vec<T>>> {
    let mut results: Vec<Vec<T>> = (0..paths).map(|_| Vec::new()).collect();
    let mut order: Vec<usize> = (0..paths).collect();
    let mut random = Rng::with_seed(SEED);
    let start = Instant::now();
    for _ in 0..limit.rounds {
        random.shuffle(&mut order);
        for &path in &order {
            results[path].push(turn(path)?);
        }
        if interrupted() || start.elapsed() >= limit.time {
            break;
        }
    }
    Ok(results)
}

/// The ratio of two paths.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Ratio {
    /// Mean of the middle half of the rounds' ratios.
    pub value: f64,
    /// 95 % confidence interval of `value`, if there are enough rounds.
    pub interval: Option<[f64; 2]>,
}

impl Ratio {
    /// Compares the values of two paths in the same rounds. Leaves out the rounds in which the
    /// reference is not positive, and returns `None` if no round remains.
    pub fn of(values: &[f64], reference: &[f64]) -> Option<Self> {
        let rounds = values.iter().zip(reference);
        let rounds = rounds.filter(|(_, reference)| **reference > 0.0);
        let ratios: Vec<f64> = rounds.map(|(value, reference)| value / reference).collect();
        (!ratios.is_empty()).then(|| Self {
            interval: bootstrap(&ratios),
            value: interquartile_mean(ratios),
        })
    }
}

fn bootstrap(ratios: &[f64]) -> Option<[f64; 2]> {
    let blocks: Vec<&[f64]> = ratios.chunks(BLOCK).collect();
    if blocks.len() < BLOCKS_MIN {
        return None;
    }
    let mut random = Rng::with_seed(SEED);
    let resample = |_| {
        let chosen = (0..blocks.len()).flat_map(|_| blocks[random.usize(..blocks.len())]);
        interquartile_mean(chosen.copied().collect())
    };
    let mut means: Vec<f64> = (0..RESAMPLES).map(resample).collect();
    means.sort_unstable_by(f64::total_cmp);
    let tail = RESAMPLES / 40;
    Some([means[tail], means[RESAMPLES - 1 - tail]])
}

/// Returns the mean of the middle half, which ignores turns that another program has interrupted.
pub fn interquartile_mean(mut values: Vec<f64>) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    let quarter = values.len() / 4;
    let middle = &values[quarter..values.len() - quarter];
    middle.iter().sum::<f64>() / middle.len() as f64
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn order_of_turns(paths: usize, rounds: usize, time: Duration) -> Vec<usize> {
        let mut order = Vec::new();
        let results = measure(paths, Limit { rounds, time }, |path| {
            order.push(path);
            Ok(path)
        });
        for (path, results) in results.unwrap().iter().enumerate() {
            assert_eq!(*results, vec![path; order.len() / paths]);
        }
        order
    }

    #[test]
    fn each_round_has_each_path_once_in_a_random_order_that_can_be_repeated() {
        let order = order_of_turns(3, 100, Duration::MAX);
        assert_eq!(order, order_of_turns(3, 100, Duration::MAX));
        assert_eq!(order.len(), 300);
        let rounds: BTreeSet<&[usize]> = order.chunks(3).collect();
        assert_eq!(rounds.len(), 6, "all permutations occur");
        for round in rounds {
            assert_eq!(BTreeSet::from_iter(round), BTreeSet::from([&0, &1, &2]));
        }
    }

    #[test]
    fn a_round_is_completed_when_the_time_is_over() {
        assert_eq!(order_of_turns(3, 100, Duration::ZERO).len(), 3);
    }

    /// Returns 200 rounds of two paths with the ratio 0.95, on a machine with a speed that changes
    /// by a factor of two. Each turn has 10 % of noise, and every 20th turn of the first stalls.
    fn noisy_rounds(seed: u64) -> (Vec<f64>, Vec<f64>) {
        let mut random = Rng::with_seed(seed);
        let round = |round: u32| {
            let speed = 1.5 + (f64::from(round) / 9.0).sin() / 2.0;
            let [first, second] = [(); 2].map(|()| speed * (0.95 + random.f64() / 10.0));
            let stall = if round.is_multiple_of(20) { 0.1 } else { 1.0 };
            (0.95 * first * stall, second)
        };
        (0..200).map(round).unzip()
    }

    #[test]
    fn the_interval_is_narrow_and_contains_the_true_ratio_despite_drift_and_stalls() {
        let contains_true_ratio = |seed: &u64| {
            let (values, reference) = noisy_rounds(*seed);
            let ratio = Ratio::of(&values, &reference).unwrap();
            let [low, high] = ratio.interval.unwrap();
            assert!(low < ratio.value && ratio.value < high, "{ratio:?}");
            assert!(high - low < 0.025, "{ratio:?}");
            (low..high).contains(&0.95)
        };
        assert!((0..10).filter(contains_true_ratio).count() >= 8);
    }

    #[test]
    fn a_few_rounds_give_no_interval_and_a_reference_of_zero_no_ratio() {
        let ratio = Ratio::of(&[1.0, 3.0, 5.0], &[2.0, 6.0, 0.0]).unwrap();
        assert_eq!((ratio.value, ratio.interval), (0.5, None));
        assert_eq!(Ratio::of(&[1.0], &[0.0]), None);
    }
}
