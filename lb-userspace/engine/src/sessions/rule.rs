//! The rule by which the connections of a target are closed.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lb_config::{PoolName, QuietTime, SessionState};

use super::{SessionAnswer, SessionList, Silence};
use crate::durations::{LONG_SILENCE, REQUEST_TIME, SHORT_SILENCE};

/// When the connections of a target are closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloseRule {
    /// `None` if the server cannot be asked.
    pub question: Option<Question>,
    /// One for each cause. A connection is closed as soon as one of them allows it.
    conditions: Vec<Condition>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Condition {
    /// For sessions about which the server says nothing.
    timer: Timer,
    pace: Pace,
}

/// When a session is closed that the server calls idle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pace {
    /// After this silence.
    After(Duration),
    /// After a silence that shrinks from [`LONG_SILENCE`] to [`SHORT_SILENCE`] before this time.
    Until(Instant),
    /// After [`SHORT_SILENCE`], or without a silence if it is in steady use.
    Hurried,
    /// Like `Hurried`, after a silence that shrinks during [`REQUEST_TIME`] from this start of a pause.
    Pause(Instant),
    /// Never, but a session that waits for data is closed in a pause with this start. It is closed
    /// after the others: while they write, the server could hand it a job that the FIN would lose.
    OnlyWaiting(Instant),
    /// At once. So is each other session that the server does not report as running work.
    Unfit,
}

/// The server that is asked which sessions are idle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    /// The pool with the login and the queries.
    pub pool: PoolName,
    /// The destination of the connections.
    pub server: SocketAddr,
    /// True if the PROXY protocol gives the server the client's own address.
    pub sees_client: bool,
}

/// When a session is closed although the server has not confirmed that it is idle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Timer {
    /// Never.
    Off,
    /// In the last seconds before this deadline, at which it would be reset.
    Before(Instant),
    /// After this silence.
    After(Duration),
    /// After this silence, but not while the client may still be reading the last answer.
    AfterReading(Duration),
}

impl CloseRule {
    /// Returns `None` if no connection would ever be closed.
    pub fn new(
        quiet_time: QuietTime,
        question: Option<Question>,
        deadline: Option<Instant>,
    ) -> Option<Self> {
        let (timer, pace) = match (quiet_time, deadline) {
            (QuietTime::Off, _) => return None,
            (QuietTime::Auto, None) => (Timer::Off, Pace::Hurried),
            (QuietTime::Auto, Some(deadline)) => (Timer::Before(deadline), Pace::Until(deadline)),
            (QuietTime::After(time), _) => (Timer::After(time), Pace::After(time)),
        };
        (question.is_some() || timer != Timer::Off).then_some(Self {
            question,
            conditions: vec![Condition { timer, pace }],
        })
    }

    /// Returns a rule that closes nothing. It lets the data paths learn which connections rest.
    #[must_use]
    pub fn watch() -> Self {
        let (timer, pace) = (Timer::After(Duration::MAX), Pace::After(Duration::MAX));
        Self {
            question: None,
            conditions: vec![Condition { timer, pace }],
        }
    }

    /// Returns the rule for a server that lags.
    pub fn stale(quiet_time: QuietTime, question: Option<Question>) -> Option<Self> {
        match quiet_time {
            QuietTime::Auto => Some(Self {
                question,
                conditions: vec![Condition {
                    timer: Timer::AfterReading(SHORT_SILENCE),
                    pace: Pace::Hurried,
                }],
            }),
            _ => Self::new(quiet_time, question, None),
        }
    }

    /// Returns the rule for an unfit server, which only keeps the work that it reports as running. If
    /// this returns `None`, the caller must reset the connections.
    pub fn unfit(quiet_time: QuietTime, question: Option<Question>) -> Option<Self> {
        (question.is_some() && quiet_time != QuietTime::Off).then_some(Self {
            question,
            conditions: vec![Condition {
                timer: Timer::Off,
                pace: Pace::Unfit,
            }],
        })
    }

    /// Returns the rule that spares the sessions in use. Between two statements, a job can have state
    /// that no server reports, such as a held cursor.
    pub(crate) fn unhurried(self) -> Self {
        self.with_pace(|pace| match pace {
            Pace::After(time) => Pace::After(time.max(LONG_SILENCE)),
            _ => Pace::After(LONG_SILENCE),
        })
    }

    /// Returns the rule that only closes the sessions that the server calls idle, even with a `quiet_time`.
    pub(crate) fn without_timer(mut self) -> Self {
        for condition in &mut self.conditions {
            condition.timer = Timer::Off;
        }
        self
    }

    /// Returns the rule for a pause that begins at `start`, in which new connections wait for the open ones.
    pub(crate) fn for_pause(self, start: Instant) -> Self {
        let mut rule = self.with_pace(|pace| match pace {
            Pace::Until(deadline) if deadline < start + 2 * REQUEST_TIME => Pace::Until(deadline),
            Pace::Until(_) => Pace::Pause(start),
            other => other,
        });
        let (timer, pace) = (Timer::Off, Pace::OnlyWaiting(start));
        rule.conditions.push(Condition { timer, pace });
        rule
    }

    /// Returns the rule for a rebalance that begins `now`. It closes the least used sessions first, and
    /// interrupts none.
    pub(crate) fn for_rebalance(self, now: Instant) -> Self {
        self.with_pace(|pace| match pace {
            Pace::Hurried => Pace::Until(now + LONG_SILENCE),
            other => other,
        })
    }

    fn with_pace(mut self, change: impl Fn(Pace) -> Pace) -> Self {
        for condition in &mut self.conditions {
            condition.pace = change(condition.pace);
        }
        self
    }

    /// Returns the rule that closes what either of two rules for the same target closes.
    pub(crate) fn or(mut self, other: Self) -> Self {
        self.conditions.extend(other.conditions);
        self
    }

    /// Returns the state of a connection in `list`. `source` is the address from which it reaches the
    /// server.
    pub fn state_in(&self, list: &SessionList, [client, source]: [SocketAddr; 2]) -> SessionState {
        let sees_client = self.question.as_ref().is_some_and(|it| it.sees_client);
        list.state(if sees_client { client } else { source })
    }

    /// Returns true if the connection with these addresses may be closed now. `answer` is the last one,
    /// if a question has ended.
    pub fn permits(
        &self,
        now: Instant,
        answer: Option<&SessionAnswer>,
        addresses: [SocketAddr; 2],
        silence: Silence,
    ) -> bool {
        // A request since the question may have begun a transaction.
        let is_current = |list: &SessionList| silence.covers(list, now);
        let Some(state) = self.word(now, answer, addresses, silence, is_current) else {
            return false;
        };
        let mut conditions = self.conditions.iter();
        conditions.any(|condition| condition.permits(now, state, silence))
    }

    /// Returns true if a connection in steady use is closed now, by a rule that applies `since` this
    /// time. No answer is ever current for such a connection, so it may lose one request.
    pub fn interrupts(
        &self,
        now: Instant,
        since: Instant,
        answer: Option<&SessionAnswer>,
        addresses: [SocketAddr; 2],
        silence: Silence,
    ) -> bool {
        self.conditions.iter().any(|condition| {
            let is_due = |list: &SessionList| condition.interrupts(now, since, list.asked);
            let state = self.word(now, answer, addresses, silence, is_due);
            state.is_some_and(|state| match condition.pace {
                Pace::Unfit => !is_work(state),
                _ => state == SessionState::Idle,
            })
        })
    }

    /// Like [`Self::interrupts`], for a connection whose silence is unknown, because its server sends
    /// without a request. Only a session that waits for data in a pause is closed then.
    pub fn interrupts_waiting(
        &self,
        now: Instant,
        answer: Option<&SessionAnswer>,
        addresses: [SocketAddr; 2],
    ) -> bool {
        let Some(list) = answer.and_then(|answer| answer.list.as_ref()) else {
            return false;
        };
        let is_due = |condition: &Condition| match condition.pace {
            Pace::OnlyWaiting(start) => list.asked >= start + REQUEST_TIME * 5 / 2,
            _ => false,
        };
        now < list.asked + REQUEST_TIME
            && self.conditions.iter().any(is_due)
            && self.state_in(list, addresses) == SessionState::Waiting
    }

    /// Returns the silence after which a connection ends that only its server has closed. A pool keeps
    /// such a socket until it needs it. But a client that still sends may be finishing an upload.
    pub fn silence_after_server_fin(&self) -> Option<Duration> {
        let silence = |condition: &Condition| match condition.timer {
            Timer::Off | Timer::AfterReading(_) | Timer::After(Duration::MAX) => None,
            Timer::Before(_) => Some(LONG_SILENCE),
            Timer::After(time) => Some(time.max(LONG_SILENCE)),
        };
        self.conditions.iter().filter_map(silence).min()
    }

    /// Returns true if a pause need not wait for a session in this state, however much it is used.
    pub fn ends_soon(&self, state: SessionState) -> bool {
        let mut conditions = self.conditions.iter();
        let is_hurried = conditions.any(|condition| condition.pace == Pace::Hurried);
        state == SessionState::Waiting || is_hurried && state == SessionState::Idle
    }

    /// Returns what the server says about a connection, or `None` if the next answer must decide.
    fn word(
        &self,
        now: Instant,
        answer: Option<&SessionAnswer>,
        addresses: [SocketAddr; 2],
        silence: Silence,
        is_usable: impl Fn(&SessionList) -> bool,
    ) -> Option<SessionState> {
        let Some(SessionAnswer { list, earlier, .. }) = answer else {
            return self.question.is_none().then_some(SessionState::Unknown);
        };
        if let Some(list) = list {
            return is_usable(list).then(|| self.state_in(list, addresses));
        }
        // A busy server misses an answer now and then. Its last word on work stays true while the
        // session is silent, and otherwise counts for a few more questions.
        let earlier = earlier.as_deref();
        let earlier =
            earlier.filter(|list| silence.covers(list, now) || now < list.asked + 3 * LONG_SILENCE);
        let state = earlier.map(|list| self.state_in(list, addresses));
        state.max(Some(SessionState::Unknown))
    }

    /// Returns the time until the connections need another sample. Each answer needs one, too.
    pub fn next_sample(&self, now: Instant) -> Option<Duration> {
        let conditions = self.conditions.iter();
        conditions
            .filter_map(|condition| condition.next_sample(now))
            .min()
    }

    /// Returns the time until the next question, in a drain of this `age`. Most sessions are closed
    /// after a few questions, and the others can stay for hours.
    pub fn next_question(&self, now: Instant, age: Duration) -> Duration {
        let interval = (age / 50).min(LONG_SILENCE / 2);
        let last_steps = self
            .conditions
            .iter()
            .map(|condition| condition.until_last_step(now));
        last_steps.fold(interval, Duration::min)
    }
}

impl Condition {
    /// Returns true if a silent session in this state may be closed.
    fn permits(&self, now: Instant, state: SessionState, silence: Silence) -> bool {
        match (state, self.pace) {
            (_, Pace::Unfit) => !is_work(state),
            (SessionState::Idle, Pace::After(time)) => silence.time >= time,
            (SessionState::Idle, Pace::Until(end)) => silence.time >= silence_before(end, now),
            // A request that ran when the pause began may wait between its statements.
            (SessionState::Idle, Pace::Pause(start)) => now + silence.time >= start + REQUEST_TIME,
            (SessionState::Idle, Pace::Hurried) => true,
            // The server may have executed the first commands of a pipeline, which a client would repeat.
            (SessionState::Waiting, Pace::OnlyWaiting(start)) if silence.is_answered => {
                now >= start + 2 * REQUEST_TIME && silence.time >= REQUEST_TIME
            }
            (SessionState::Waiting, Pace::OnlyWaiting(start)) => now >= start + REQUEST_TIME,
            (SessionState::Unknown | SessionState::Waiting, _) => {
                let needed = self.silence_for_timer(now, silence);
                silence.is_answered && needed.is_some_and(|time| silence.time >= time)
            }
            _ => false,
        }
    }

    /// Returns true if an answer decides about connections in steady use. The time at which the server
    /// was `asked` counts, so that a connection ends right after an answer.
    fn interrupts(&self, now: Instant, since: Instant, asked: Instant) -> bool {
        match (self.pace, self.timer) {
            (Pace::Unfit, _) => true,
            _ if now >= asked + REQUEST_TIME => false,
            (Pace::Hurried, _) if asked >= since + REQUEST_TIME => true,
            (Pace::Pause(start), _) if asked >= start + 2 * REQUEST_TIME => true,
            (_, Timer::Before(deadline)) => silence_before(deadline, asked) == SHORT_SILENCE,
            _ => false,
        }
    }

    /// Returns the silence that the timer asks for, or `None` if it does not run.
    fn silence_for_timer(&self, now: Instant, silence: Silence) -> Option<Duration> {
        match self.timer {
            Timer::Off => None,
            Timer::After(time) => Some(time),
            Timer::AfterReading(time) => Some(time.max(silence.read_time())),
            Timer::Before(deadline) => {
                (now + LONG_SILENCE >= deadline).then(|| silence_before(deadline, now))
            }
        }
    }

    fn next_sample(&self, now: Instant) -> Option<Duration> {
        let interval =
            |time: Duration| (time / 5).clamp(Duration::from_millis(2), Duration::from_millis(100));
        match self.timer {
            Timer::Off => None,
            Timer::After(time) | Timer::AfterReading(time) => Some(interval(time)),
            Timer::Before(_) => Some(self.until_last_step(now).max(interval(SHORT_SILENCE))),
        }
    }

    fn until_last_step(&self, now: Instant) -> Duration {
        match self.timer {
            Timer::Before(deadline) => deadline.saturating_duration_since(now + LONG_SILENCE),
            Timer::Off | Timer::After(_) | Timer::AfterReading(_) => Duration::MAX,
        }
    }
}

impl Silence {
    /// Returns true if the silence began before the question for `list`, which is then still true.
    fn covers(self, list: &SessionList, now: Instant) -> bool {
        self.time >= now.saturating_duration_since(list.asked) + SHORT_SILENCE
    }
}

/// Returns true for a statement, a transaction or a lock.
fn is_work(state: SessionState) -> bool {
    state >= SessionState::Lock
}

/// Returns the silence that a connection needs `now`, if it must be closed by `end`. The longest pauses
/// are taken first, because they are most likely between two requests.
fn silence_before(end: Instant, now: Instant) -> Duration {
    let left = end.saturating_duration_since(now).min(LONG_SILENCE);
    let share = left.div_duration_f64(LONG_SILENCE);
    left.mul_f64(share).max(SHORT_SILENCE)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;

    const SOURCE: &str = "10.0.0.5:7";
    const CLIENT: &str = "10.9.9.9:9";

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn addresses() -> [SocketAddr; 2] {
        [CLIENT, SOURCE].map(|it| it.parse().unwrap())
    }

    fn rule(timer: Timer) -> CloseRule {
        let question = Some(Question {
            pool: "db".into(),
            server: "10.0.0.1:5432".parse().unwrap(),
            sees_client: false,
        });
        let (quiet_time, deadline) = match timer {
            Timer::Off => (QuietTime::Auto, None),
            Timer::Before(deadline) => (QuietTime::Auto, Some(deadline)),
            Timer::After(time) => (QuietTime::After(time), None),
            Timer::AfterReading(_) => unreachable!("only `CloseRule::stale` sets it"),
        };
        CloseRule::new(quiet_time, question, deadline).unwrap()
    }

    fn listing(asked: Instant, state: SessionState) -> SessionAnswer {
        SessionAnswer {
            list: Some(Arc::new(SessionList::new(asked, [(SOURCE, state)], 1))),
            ..SessionAnswer::default()
        }
    }

    fn permits(
        rule: &CloseRule,
        now: Instant,
        answer: Option<&SessionAnswer>,
        time: Duration,
    ) -> bool {
        rule.permits(now, answer, addresses(), Silence::after_answer(time))
    }

    proptest! {
        #[test]
        fn before_the_last_step_only_a_confirmed_session_is_closed(
            state in prop::sample::select(SessionState::ALL),
            (age, silence) in (0..300_u64, 0..400_u64),
            left in prop::option::of(4001..9000_u64),
        ) {
            let asked = Instant::now();
            let now = asked + ms(age);
            let rule = rule(left.map_or(Timer::Off, |left| Timer::Before(now + ms(left)))).for_pause(asked - REQUEST_TIME);
            let is_confirmed = state == SessionState::Idle && silence >= age + 50;
            let answer = listing(asked, state);
            prop_assert_eq!(permits(&rule, now, Some(&answer), ms(silence)), is_confirmed);
            for answer in [None, Some(&SessionAnswer::default())] {
                prop_assert!(!permits(&rule, now, answer, ms(silence)));
            }
        }
    }

    #[test]
    fn without_a_hurry_a_request_may_pause_between_its_statements() {
        let now = Instant::now();
        let answer = listing(now, SessionState::Idle);
        for rule in [
            rule(Timer::Before(now + ms(600_000))),
            rule(Timer::Off).unhurried(),
            rule(Timer::After(ms(200))).unhurried(),
            rule(Timer::Off).for_rebalance(now),
        ] {
            let is_closed = [3900, 4000].map(|pause| permits(&rule, now, Some(&answer), ms(pause)));
            assert_eq!(is_closed, [false, true], "{rule:?}");
        }
    }

    #[test]
    fn in_a_pause_the_silence_shrinks_from_a_second() {
        let start = Instant::now();
        let pause = rule(Timer::Before(start + ms(15_000))).for_pause(start);
        let closed_after = |silence| {
            (0..30).find(|tenths| {
                let now = start + ms(100 * tenths);
                permits(
                    &pause,
                    now,
                    Some(&listing(now, SessionState::Idle)),
                    ms(silence),
                )
            })
        };
        assert_eq!(
            [1000, 800, 200, 50, 49].map(closed_after),
            [Some(0), Some(2), Some(8), Some(10), None]
        );
        assert!(!permits(&CloseRule::watch(), start, None, ms(600_000)));
    }

    #[test]
    fn steady_use_is_only_interrupted_in_a_hurry_and_if_the_server_reports_no_work() {
        let since = Instant::now();
        let (drain, question) = (
            rule(Timer::Before(since + ms(9000))),
            rule(Timer::Off).question,
        );
        let stale = CloseRule::stale(QuietTime::Auto, question.clone()).unwrap();
        let unfit = CloseRule::unfit(QuietTime::Auto, question).unwrap();
        for (rule, if_idle, if_unknown) in [
            (drain.clone(), Some(86), None),
            (drain.for_pause(since), Some(20), None),
            (stale, Some(10), None),
            (unfit, Some(0), Some(0)),
            (rule(Timer::Off).unhurried(), None, None),
            (rule(Timer::Off).for_rebalance(since), None, None),
            (rule(Timer::After(ms(200))).for_pause(since), None, None),
        ] {
            let tenths = |state| {
                (0..90).find(|tenths| {
                    let now = since + ms(100 * tenths);
                    let answer = listing(now, state);
                    rule.interrupts(now, since, Some(&answer), addresses(), Silence::IN_USE)
                })
            };
            let states = [
                SessionState::Idle,
                SessionState::Unknown,
                SessionState::Lock,
            ];
            assert_eq!(states.map(tenths), [if_idle, if_unknown, None], "{rule:?}");
        }
    }

    #[test]
    fn reported_work_outlasts_a_failed_question() {
        let (asked, rule) = (Instant::now(), rule(Timer::After(ms(200))));
        let fail = |last| SessionAnswer::failed("timeout".to_owned(), Some(&last));
        let answer = fail(fail(listing(asked, SessionState::Transaction)));
        let is_closed = |age, pause| permits(&rule, asked + ms(age), Some(&answer), ms(pause));
        assert!(!is_closed(5000, 300) && !is_closed(60_000, 61_000));
        assert!(is_closed(60_000, 300));
    }

    #[test]
    fn only_a_pause_closes_a_worker_that_waits_for_a_job() {
        let start = Instant::now();
        let drain = rule(Timer::Before(start + ms(15_000)));
        let pause = drain.clone().for_pause(start);
        let blocked = Silence {
            is_answered: false,
            ..Silence::after_answer(ms(60_000))
        };
        let at = |time| {
            (
                start + ms(time),
                listing(start + ms(time), SessionState::Waiting),
            )
        };
        let closes = |rule: &CloseRule, time| {
            let (now, answer) = at(time);
            rule.permits(now, Some(&answer), addresses(), blocked)
        };
        assert!(!closes(&drain, 14_000) && !closes(&pause, 900) && closes(&pause, 1000));
        let closes_after_answer = |time, silence| {
            let (now, answer) = at(time);
            let silence = Silence::after_answer(ms(silence));
            pause.permits(now, Some(&answer), addresses(), silence)
        };
        assert!(!closes_after_answer(3000, 900) && !closes_after_answer(1900, 60_000));
        assert!(closes_after_answer(2000, 1000));
        let (now, answer) = at(2500);
        assert!(!pause.interrupts(now, start, Some(&answer), addresses(), Silence::IN_USE));
        assert!(pause.interrupts_waiting(now, Some(&answer), addresses()));
        assert!(!drain.interrupts_waiting(now, Some(&answer), addresses()));
        assert!(rule(Timer::After(ms(200))).ends_soon(SessionState::Waiting));
    }

    #[test]
    fn no_timer_closes_a_busy_session_or_overtakes_an_answer() {
        let now = Instant::now();
        for timer in [Timer::Before(now), Timer::After(ms(10))] {
            let rule = rule(timer);
            for &state in SessionState::ALL {
                let answer = listing(now, state);
                let is_closed = permits(&rule, now, Some(&answer), ms(9000));
                assert_eq!(is_closed, state <= SessionState::Waiting, "{state}");
                assert!(!permits(&rule, now + ms(500), Some(&answer), ms(400)));
            }
            assert!(!permits(&rule, now, None, ms(9000)));
            assert!(permits(&rule, now, Some(&SessionAnswer::default()), ms(51)));
        }
    }

    #[test]
    fn the_last_step_takes_the_longest_pauses_first() {
        let now = Instant::now();
        let rule = CloseRule::new(QuietTime::Auto, None, Some(now + ms(9000))).unwrap();
        let closed_after =
            |pause| (0..90).find(|tenths| permits(&rule, now + ms(100 * tenths), None, ms(pause)));
        let tenths = [60_000, 1000, 300, 51, 49].map(closed_after);
        assert_eq!(tenths, [Some(50), Some(70), Some(80), Some(86), None]);
        assert_eq!(rule.next_sample(now), Some(ms(5000)));
        assert_eq!(rule.next_sample(now + ms(6000)), Some(ms(10)));
        assert_eq!(rule.next_question(now + ms(6000), ms(600_000)), ms(0));
    }

    #[test]
    fn only_the_server_can_vouch_for_a_request_without_an_answer() {
        let (now, rule) = (Instant::now(), rule(Timer::After(ms(10))));
        let silence = Silence {
            time: ms(9000),
            ..Silence::IN_USE
        };
        let permits = |state| rule.permits(now, Some(&listing(now, state)), addresses(), silence);
        assert!(permits(SessionState::Idle) && !permits(SessionState::Unknown));
    }

    #[test]
    fn with_the_proxy_protocol_the_server_lists_the_client() {
        let mut rule = rule(Timer::Off);
        rule.question.as_mut().unwrap().sees_client = true;
        let rows = [(CLIENT, SessionState::Lock), (SOURCE, SessionState::Idle)];
        let list = SessionList::new(Instant::now(), rows, 1);
        assert_eq!(rule.state_in(&list, addresses()), SessionState::Lock);
    }
}
