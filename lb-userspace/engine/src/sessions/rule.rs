//! The rule by which the connections of a target are closed.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lb_config::{PoolName, QuietTime, SessionState};

use super::{SessionAnswer, SessionList, Silence};
use crate::durations::STALE_SILENCE;

/// The silence before an idle session is closed. A pool that has just tested a connection is about to
/// use it.
const IDLE_SILENCE: Duration = Duration::from_millis(50);
/// The same if nothing is lost by waiting. Most jobs pause for less between their statements.
const UNHURRIED_SILENCE: Duration = Duration::from_secs(10);
/// The clocks of the data paths advance in jiffies of up to 10 ms.
const CLOCK_MARGIN: Duration = Duration::from_millis(20);
/// The last step before a reset: from this time before the deadline, the timer asks for less and less
/// silence. So it takes the longest pauses first, which are most likely between two transactions.
const LAST_STEP: Duration = Duration::from_secs(3);
/// The timer asks for [`IDLE_SILENCE`] from this time before the deadline.
const LAST_SECOND: Duration = Duration::from_secs(1);
/// The silence that it asks for at first.
const LONG_SILENCE: Duration = Duration::from_secs(2);
/// The longest time between two questions.
const QUESTION_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// When the connections of a target are closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloseRule {
    /// `None` if the server cannot be asked.
    pub question: Option<Question>,
    /// For sessions about which the server says nothing.
    pub timer: Timer,
    /// The silence before an idle session is closed.
    idle_silence: Duration,
    /// True if only the work that the server reports stays.
    spares_only_work: bool,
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
pub enum Timer {
    /// Never.
    Off,
    /// In the last seconds before this deadline, at which it would be reset.
    Before(Instant),
    /// After this silence, which the operator has written.
    After(Duration),
}

impl CloseRule {
    /// Returns `None` if no connection would ever be closed.
    pub fn new(
        quiet_time: QuietTime,
        question: Option<Question>,
        deadline: Option<Instant>,
    ) -> Option<Self> {
        let timer = match quiet_time {
            QuietTime::Off => return None,
            QuietTime::Auto => deadline.map_or(Timer::Off, Timer::Before),
            QuietTime::After(time) => Timer::After(time),
        };
        (question.is_some() || timer != Timer::Off).then_some(Self {
            question,
            timer,
            idle_silence: match timer {
                Timer::After(time) => time,
                Timer::Off | Timer::Before(_) => IDLE_SILENCE,
            },
            spares_only_work: false,
        })
    }

    /// Returns the rule for a server that lags.
    pub(crate) fn stale(quiet_time: QuietTime, question: Option<Question>) -> Option<Self> {
        match quiet_time {
            QuietTime::Auto => Some(Self {
                idle_silence: IDLE_SILENCE,
                ..Self::new(QuietTime::After(STALE_SILENCE), question, None)?
            }),
            _ => Self::new(quiet_time, question, None),
        }
    }

    /// Returns the rule for an unfit server, or `None` if the server is not asked.
    pub(crate) fn unfit(quiet_time: QuietTime, question: Option<Question>) -> Option<Self> {
        Some(Self {
            spares_only_work: true,
            ..Self::new(quiet_time, Some(question?), None)?
        })
    }

    /// Returns the rule that spares the sessions in steady use. Between two statements, a job can have
    /// state that no server reports, such as a held cursor.
    pub(crate) fn unhurried(self) -> Self {
        Self {
            idle_silence: UNHURRIED_SILENCE,
            ..self
        }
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
        let list = answer.and_then(|answer| answer.list.as_deref());
        let has_failed = answer.is_some() && list.is_none();
        // A request since the question may have begun a transaction.
        let list = list.filter(|list| {
            silence.time >= now.saturating_duration_since(list.asked) + CLOCK_MARGIN
        });
        match list.map(|list| self.state_in(list, addresses)) {
            Some(SessionState::Idle) => silence.time >= self.idle_silence,
            None if self.question.is_some() && !has_failed => false,
            Some(SessionState::Unknown | SessionState::Subscription) | None
                if self.spares_only_work =>
            {
                silence.time >= self.idle_silence
            }
            Some(SessionState::Unknown) | None => {
                let needed = self.silence_for_timer(now);
                silence.is_answered && needed.is_some_and(|time| silence.time >= time)
            }
            Some(_) => false,
        }
    }

    /// Returns the silence that the timer asks for, or `None` if it does not run.
    fn silence_for_timer(&self, now: Instant) -> Option<Duration> {
        let left = match self.timer {
            Timer::Off => return None,
            Timer::After(time) => return Some(time),
            Timer::Before(deadline) => deadline.saturating_duration_since(now),
        };
        let share = left
            .saturating_sub(LAST_SECOND)
            .div_duration_f64(LAST_STEP - LAST_SECOND);
        let range = LONG_SILENCE.div_duration_f64(IDLE_SILENCE);
        (left <= LAST_STEP).then(|| IDLE_SILENCE.mul_f64(range.powf(share)))
    }

    /// Returns the time until the connections need another sample. Each answer needs one, too.
    pub fn next_sample(&self, now: Instant) -> Option<Duration> {
        let interval =
            |time: Duration| (time / 5).clamp(Duration::from_millis(2), Duration::from_millis(100));
        match self.timer {
            Timer::Off => None,
            Timer::After(time) => Some(interval(time)),
            Timer::Before(_) => Some(self.until_last_step(now).max(interval(IDLE_SILENCE))),
        }
    }

    /// Returns the time until the next question, in a drain of this `age`. Most sessions are closed
    /// after a few questions, and the others can stay for hours.
    pub fn next_question(&self, now: Instant, age: Duration) -> Duration {
        let interval = (age / 50).min(QUESTION_INTERVAL_MAX);
        interval.min(self.until_last_step(now))
    }

    fn until_last_step(&self, now: Instant) -> Duration {
        match self.timer {
            Timer::Before(deadline) => deadline.saturating_duration_since(now + LAST_STEP),
            Timer::Off | Timer::After(_) => Duration::MAX,
        }
    }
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
        let idle_silence = match timer {
            Timer::After(time) => time,
            Timer::Off | Timer::Before(_) => IDLE_SILENCE,
        };
        CloseRule {
            spares_only_work: false,
            question,
            timer,
            idle_silence,
        }
    }

    fn listing(asked: Instant, state: SessionState) -> SessionAnswer {
        let list = Some(Arc::new(SessionList::new(asked, [(SOURCE, state)], 1)));
        let problem = None;
        SessionAnswer { list, problem }
    }

    fn permits(
        rule: &CloseRule,
        now: Instant,
        answer: Option<&SessionAnswer>,
        time: Duration,
    ) -> bool {
        let is_answered = true;
        rule.permits(now, answer, addresses(), Silence { time, is_answered })
    }

    proptest! {
        #[test]
        fn before_the_last_step_only_a_confirmed_session_is_closed(
            state in prop::sample::select(SessionState::ALL),
            (age, silence) in (0..300_u64, 0..400_u64),
            left in prop::option::of(3001..9000_u64),
        ) {
            let asked = Instant::now();
            let now = asked + ms(age);
            let rule = rule(left.map_or(Timer::Off, |left| Timer::Before(now + ms(left))));
            let is_confirmed = state == SessionState::Idle && silence >= 50.max(age + 20);
            let answer = listing(asked, state);
            prop_assert_eq!(permits(&rule, now, Some(&answer), ms(silence)), is_confirmed);
            for answer in [None, Some(&SessionAnswer::default())] {
                prop_assert!(!permits(&rule, now, answer, ms(silence)));
            }
        }
    }

    #[test]
    fn without_a_hurry_a_session_in_steady_use_stays() {
        let (now, rule) = (Instant::now(), rule(Timer::Off).unhurried());
        let answer = listing(now, SessionState::Idle);
        let is_closed = [9900, 10_000].map(|pause| permits(&rule, now, Some(&answer), ms(pause)));
        assert_eq!(is_closed, [false, true]);
    }

    #[test]
    fn no_timer_closes_a_busy_session_or_overtakes_an_answer() {
        let now = Instant::now();
        for timer in [Timer::Before(now), Timer::After(ms(10))] {
            let rule = rule(timer);
            for &state in SessionState::ALL {
                let answer = listing(now, state);
                let is_closed = permits(&rule, now, Some(&answer), ms(9000));
                assert_eq!(is_closed, state <= SessionState::Unknown, "{state}");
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
        assert_eq!(tenths, [Some(60), Some(64), Some(71), Some(80), None]);
        assert_eq!(rule.next_sample(now), Some(ms(6000)));
        assert_eq!(rule.next_sample(now + ms(6000)), Some(ms(10)));
        assert_eq!(rule.next_question(now + ms(6000), ms(600_000)), ms(0));
    }

    #[test]
    fn only_the_server_can_vouch_for_a_request_without_an_answer() {
        let (now, rule) = (Instant::now(), rule(Timer::After(ms(10))));
        let (time, is_answered) = (ms(9000), false);
        let silence = Silence { time, is_answered };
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
