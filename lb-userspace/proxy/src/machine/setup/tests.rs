//! Runs the setup with random servers, queues and clients.

use fastrand::Rng;

use super::*;

const TICK_US: u64 = 50_000;
const QUEUE_US: u64 = 3_000_000;
/// So many bytes of the client fit into the proxy's socket. Its FIN waits behind the others.
const WINDOW: usize = 4 * READ_AHEAD;

struct Model {
    rng: Rng,
    now_us: u64,
    retries: u32,
    has_queue: bool,
    may_half_close: bool,
    /// The client's bytes that were not read, and those that were.
    unread: usize,
    read: usize,
    closes_at: Option<u64>,
    /// The bytes that the client sends in each tick, until it closes.
    trickle: usize,
    /// For so long after the server has accepted, other connections have all memory.
    shortage_us: u64,
    has_memory: bool,
    selected: Option<TargetId>,
    is_stale: bool,
    /// When the server answers, and whether it accepts.
    answer: Option<(u64, bool)>,
    is_accepted: bool,
    is_queued: bool,
    /// The attempts since the last admission from the queue, or the last reset of a server.
    attempts: u32,
}

impl Model {
    fn has_fin(&self) -> bool {
        self.closes_at.is_some_and(|time| time <= self.now_us) && self.unread <= WINDOW
    }

    fn choose(&mut self, tried: &TriedServers) -> Option<Choice> {
        let target = Some(TargetId(self.rng.u32(1..5)))
            .filter(|&id| !tried.contains(id) && self.rng.u8(..4) > 0)?;
        (self.selected, self.is_stale, self.answer) = (Some(target), false, None);
        Some(Choice {
            target,
            retries: self.retries,
            has_queue: self.has_queue,
        })
    }
}

impl Surroundings for Model {
    fn now_us(&self) -> u64 {
        self.now_us
    }

    fn read_ahead(&mut self) -> Result<Read, Failure> {
        let length = self.unread.min(READ_AHEAD);
        (self.unread, self.read) = (self.unread - length, self.read + length);
        assert!(
            self.read < 2 * READ_AHEAD || self.has_memory,
            "a waiting client uses too much memory"
        );
        Ok(match length {
            0 if self.has_fin() => Read::End,
            0 => Read::Nothing,
            READ_AHEAD => Read::Full,
            _ => Read::Short,
        })
    }

    fn request_length(&self) -> usize {
        self.read
    }

    fn reserve_memory(&mut self) -> bool {
        self.has_memory =
            self.is_accepted && self.now_us >= self.answer.unwrap().0 + self.shortage_us;
        self.has_memory
    }

    fn take_header(&mut self) -> Result<bool, Reason> {
        Ok(self.read > 0)
    }

    fn has_queue(&self) -> bool {
        self.has_queue
    }

    fn may_half_close(&self) -> bool {
        self.may_half_close
    }

    fn queue_timeout(&self) -> Duration {
        Duration::from_micros(QUEUE_US)
    }

    fn select(&mut self, tried: &TriedServers) -> Result<Choice, Refusal> {
        assert!(!self.is_queued, "it overtakes the queue");
        let can_wait = self.has_queue;
        self.choose(tried).ok_or(Refusal {
            reason: Reason::NoTarget,
            can_wait,
        })
    }

    fn is_stale(&self) -> bool {
        self.is_stale
    }

    fn release(&mut self) {
        (self.selected, self.answer) = (None, None);
    }

    fn join_queue(&mut self, _: TriedServers, _: Reason) {
        assert!(
            self.has_queue && self.selected.is_none(),
            "it waits, and counts against a server's limit"
        );
        self.is_queued = true;
    }

    fn queue_answer(&mut self) -> Option<Result<Choice, Reason>> {
        if self.now_us > QUEUE_US {
            return Some(Err(Reason::NoTarget));
        }
        let choice = (self.rng.u8(..8) == 0).then(|| self.choose(&TriedServers::QUEUED))??;
        (self.is_queued, self.attempts) = (false, 0);
        Some(Ok(choice))
    }

    fn connect(&mut self) -> Result<(), Reason> {
        self.attempts += 1;
        assert!(
            self.selected.is_some() && self.attempts <= 1 + self.retries,
            "too many retries"
        );
        let delay = self
            .rng
            .choice([1, 1, 1_500_000, u64::from(u32::MAX)])
            .unwrap();
        self.answer = Some((self.now_us + delay, self.rng.bool()));
        if self.rng.u8(..20) == 0 {
            Err(Reason::BackendRefused)
        } else {
            Ok(())
        }
    }

    fn finish_connect(&mut self, _: bool, _: u64) -> Result<(), Reason> {
        let (time, accepts) = self.answer.unwrap();
        assert!(time <= self.now_us && !self.is_stale);
        self.is_accepted = accepts;
        accepts.then_some(()).ok_or(Reason::BackendRefused)
    }

    fn report(&mut self, _: ClientFailure) {}

    fn count(&mut self, _: Reason) {}
}

/// Returns the result, and the model at that time.
fn run(seed: u64) -> (Result<(), Reason>, Model) {
    let mut rng = Rng::with_seed(seed);
    let mut setup = Setup::new(0, rng.u8(..4) == 0, rng.u8(..4) == 0);
    let mut model = Model {
        now_us: 0,
        retries: rng.u32(..3),
        has_queue: rng.bool(),
        may_half_close: rng.bool(),
        unread: rng.choice([0, 100, 20_000, 3_000_000]).unwrap(),
        read: 0,
        closes_at: rng
            .choice([None, None, Some(0), Some(600_000), Some(2_000_000)])
            .unwrap(),
        trickle: rng.choice([0, 0, 100]).unwrap(),
        shortage_us: rng.choice([0, 0, 300_000, 60_000_000]).unwrap(),
        has_memory: false,
        selected: None,
        is_stale: false,
        answer: None,
        is_accepted: false,
        is_queued: false,
        attempts: 0,
        rng,
    };
    let (mut ends, mut step) = ([Readiness::default(); 2], Step::Again);
    ends[End::Client].is_readable = true;
    while model.now_us < 60_000_000 {
        let before = ends;
        if model.trickle > 0 && model.closes_at.is_none_or(|time| time > model.now_us) {
            model.unread += model.trickle;
            ends[End::Client].is_readable = true;
        }
        let is_overdue = |(time, _)| model.now_us > time + EXAMINATION_US + 2 * TICK_US;
        assert!(
            !(model.is_accepted && model.answer.is_some_and(is_overdue)),
            "seed {seed}: the request is withheld"
        );
        ends[End::Client].has_fin |= model.has_fin();
        ends[End::Client].is_readable |= model.has_fin();
        ends[End::Server].is_writable |= model.answer.is_some_and(|(time, _)| time <= model.now_us);
        let becomes_stale = model.selected.is_some() && model.rng.u8(..100) == 0;
        if becomes_stale {
            (model.is_stale, model.attempts) = (true, 0);
        }
        let is_due = step == Step::Again || matches!(step, Step::At(time) if time <= model.now_us);
        if is_due || ends != before || becomes_stale || model.is_queued {
            step = setup.advance(&mut ends, &mut model);
        }
        if let Step::Done(result) = step {
            return (result, model);
        }
        model.now_us += TICK_US;
    }
    panic!("seed {seed}: the connection hangs: {setup:?}");
}

#[test]
fn in_any_order_of_events_only_a_patient_client_gets_a_server() {
    let mut results = Vec::new();
    for seed in 0..20_000 {
        let (result, model) = run(seed);
        // Without memory, a FIN behind a long request cannot be found. The relay resets a stale connection.
        if result.is_ok()
            && (!model.has_fin() && model.shortage_us > EXAMINATION_US || model.is_stale)
        {
            continue;
        }
        let has_given_up = model
            .closes_at
            .is_some_and(|time| time > 0 && time <= model.now_us);
        let is_early_timeout = model.closes_at == Some(0) && !model.may_half_close;
        let has_waited = model.now_us > HALF_CLOSE_US + TICK_US;
        assert!(
            !(is_early_timeout && has_waited && result.is_ok()),
            "seed {seed}"
        );
        match result {
            Ok(()) => assert!(
                model.is_accepted && model.selected.is_some() && !has_given_up,
                "seed {seed}"
            ),
            Err(Reason::ResetRelayed) => {
                let is_ambiguous =
                    model.closes_at == Some(0) && !matches!(model.read + model.unread, 1..=WINDOW);
                assert!(
                    has_given_up || is_early_timeout || is_ambiguous,
                    "seed {seed}"
                );
            }
            Err(_) => {}
        }
        results.push(result.map_err(|reason| reason as u8));
    }
    results.sort_unstable();
    results.dedup();
    assert_eq!(results.len(), 5, "{results:?}");
}
