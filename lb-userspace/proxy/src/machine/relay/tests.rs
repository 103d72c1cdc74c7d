//! Runs the relay between two models of a TCP socket, with events in random order.

use std::collections::VecDeque;

use fastrand::Rng;

use super::*;

const BUFFER: usize = 3;

/// A socket of the proxy, and its peer.
#[derive(Debug, Default)]
struct Socket {
    /// Number of bytes that the peer has sent. Each byte is its own position.
    sent: u32,
    unread: VecDeque<u32>,
    /// A read stops before this byte.
    urgent: Option<u32>,
    has_fin: bool,
    is_reset: bool,
    /// The error that the next call reports.
    error: Option<Failure>,
    /// What was read from it, and not written to the other socket yet.
    backlog: Vec<u32>,
    received: Vec<u32>,
    unacknowledged: usize,
    got_fin: bool,
    /// Like epoll, it only reports changes.
    has_event: bool,
}

#[derive(Debug, Default)]
struct Model {
    sockets: [Socket; 2],
    now_us: u64,
    is_stale: bool,
}

impl Wire for Model {
    fn now_us(&self) -> u64 {
        self.now_us
    }

    fn is_stale(&self) -> bool {
        self.is_stale
    }

    fn has_backlog(&self, from: End) -> bool {
        !self.sockets[from].backlog.is_empty()
    }

    fn flush(&mut self, from: End) -> Result<bool, Failure> {
        assert!(!self.is_stale, "a byte has reached a former leader");
        let [source, to] = self
            .sockets
            .get_disjoint_mut([from as usize, from.other() as usize])
            .unwrap();
        if to.is_reset {
            return Err(to.error.take().unwrap_or(Failure::Closed));
        }
        assert!(!to.got_fin, "a byte follows the FIN");
        let length = source.backlog.len().min(2 * BUFFER - to.unacknowledged);
        to.received.extend(source.backlog.drain(..length));
        to.unacknowledged += length;
        Ok(source.backlog.is_empty())
    }

    fn transfer(&mut self, from: End, _: bool) -> Result<Read, (End, Failure)> {
        let socket = &mut self.sockets[from];
        assert!(socket.backlog.is_empty(), "the memory is not limited");
        let stop = socket
            .unread
            .iter()
            .skip(1)
            .position(|&byte| Some(byte) == socket.urgent);
        let length = stop
            .map_or(socket.unread.len(), |position| position + 1)
            .min(BUFFER);
        socket.backlog.extend(socket.unread.drain(..length));
        match length {
            0 if socket.has_fin => Ok(Read::End),
            0 if socket.is_reset => socket
                .error
                .take()
                .map_or(Ok(Read::End), |it| Err((from, it))),
            0 => Ok(Read::Nothing),
            _ => match self.flush(from) {
                Ok(_) => Ok(if length < BUFFER {
                    Read::Short
                } else {
                    Read::Full
                }),
                Err(failure) => Err((from.other(), failure)),
            },
        }
    }

    fn send_fin(&mut self, to: End) {
        let source = &self.sockets[to.other()];
        assert!(source.has_fin, "a cut stream looks complete");
        assert_eq!(
            self.sockets[to].received.len() as u32,
            source.sent,
            "the FIN comes too early"
        );
        self.sockets[to].got_fin = true;
    }

    fn is_sending(&self, to: End) -> bool {
        self.sockets[to].unacknowledged > 0 && !self.sockets[to].is_reset
    }
}

impl Socket {
    fn act(&mut self, rng: &mut Rng, may_reset: bool) {
        match rng.u8(..20) {
            _ if self.is_reset => return,
            0..8 if !self.has_fin => {
                let count = rng.u32(1..12);
                self.urgent = self.urgent.or((rng.u8(..8) == 0).then_some(self.sent));
                self.unread.extend(self.sent..self.sent + count);
                self.sent += count;
            }
            8 if !self.has_fin => self.has_fin = true,
            9 if may_reset => {
                self.is_reset = true;
                self.error = Some(if self.has_fin {
                    Failure::Closed
                } else {
                    Failure::Aborted
                });
            }
            10.. => return self.acknowledge(),
            _ => return,
        }
        self.has_event = true;
    }

    fn acknowledge(&mut self) {
        self.has_event |= std::mem::take(&mut self.unacknowledged) == 2 * BUFFER;
    }

    fn report(&mut self, known: &mut Readiness) -> bool {
        if self.has_event {
            known.is_readable |= !self.unread.is_empty() || self.has_fin || self.is_reset;
            known.is_writable |= self.unacknowledged < 2 * BUFFER || self.is_reset;
            known.has_fin |= self.has_fin || self.is_reset;
            known.has_error |= self.error.is_some();
            known.has_urgent |= self.urgent.is_some_and(|byte| self.unread.contains(&byte));
        }
        std::mem::take(&mut self.has_event)
    }
}

/// Returns the result and the sockets. After its random steps, the peers close and acknowledge.
fn run(seed: u64) -> (EndKind, Model) {
    let mut rng = Rng::with_seed(seed);
    let (mut model, mut relay, mut ends) = (
        Model::default(),
        Relay::default(),
        [Readiness::default(); 2],
    );
    model
        .sockets
        .iter_mut()
        .for_each(|socket| socket.has_event = true);
    let (may_reset, stale_at, mut step) = (rng.bool(), rng.u32(..600), Step::Wait);
    for round in 0..2000 {
        model.now_us += 1000;
        let mut is_due =
            matches!(step, Step::Again) || matches!(step, Step::At(time) if time <= model.now_us);
        for end in End::BOTH {
            let socket = &mut model.sockets[end];
            if round >= 60 {
                socket.has_event |= !socket.has_fin && !socket.is_reset;
                socket.has_fin |= !socket.is_reset;
                socket.acknowledge();
            }
            is_due |= rng.bool() && socket.report(&mut ends[end]);
            // Something can happen between the event and the calls.
            (0..rng.u8(..3))
                .filter(|_| round < 60)
                .for_each(|_| socket.act(&mut rng, may_reset));
        }
        model.is_stale |= round == stale_at && round < 60;
        if is_due {
            step = relay.advance(&mut ends, &mut model);
        }
        if let Step::Done(end) = step {
            return (end, model);
        }
    }
    panic!("seed {seed}: the connection hangs: {relay:?} {ends:?} {model:#?}");
}

#[test]
fn in_any_order_of_events_the_bytes_and_the_end_arrive() {
    let mut seen = Vec::new();
    for seed in 0..20_000 {
        let (
            result,
            Model {
                sockets, is_stale, ..
            },
        ) = run(seed);
        for from in End::BOTH {
            let (source, to) = (&sockets[from], &sockets[from.other()]);
            assert!(
                to.received.iter().copied().eq(0..to.received.len() as u32),
                "seed {seed}"
            );
            let is_complete = to.received.len() as u32 == source.sent;
            match result {
                EndKind::ClientClosed | EndKind::ServerClosed => {
                    assert!(source.has_fin && is_complete, "seed {seed}")
                }
                EndKind::ResetByBalancer => assert!(is_stale, "seed {seed}"),
                _ if result == [EndKind::ClientReset, EndKind::ServerReset][from] => {
                    let is_delivered = is_complete && to.unacknowledged == 0;
                    assert!(
                        source.is_reset && (is_delivered || to.is_reset || is_stale),
                        "seed {seed}"
                    );
                }
                _ => {}
            }
        }
        seen.push(result as u8);
    }
    seen.sort_unstable();
    seen.dedup();
    assert_eq!(seen.len(), 5);
}

#[test]
fn a_slow_reader_gets_all_bytes_before_a_fin_but_not_before_a_bare_reset() {
    for has_fin in [true, false] {
        let (mut model, mut relay) = (Model::default(), Relay::default());
        let mut ends = [Readiness::default(); 2];
        let server = &mut model.sockets[End::Server];
        (server.sent, server.unread, server.has_fin) = (100, (0..100).collect(), has_fin);
        let has_ended = (0..200).any(|second| {
            model.now_us += 1_000_000;
            if second == 2 {
                let server = &mut model.sockets[End::Server];
                server.is_reset = true;
                server.error = Some(if has_fin {
                    Failure::Closed
                } else {
                    Failure::Aborted
                });
            }
            for end in End::BOTH {
                model.sockets[end].acknowledge();
                model.sockets[end].has_event = true;
                model.sockets[end].report(&mut ends[end]);
            }
            matches!(relay.advance(&mut ends, &mut model), Step::Done(_))
        });
        let client = &model.sockets[End::Client];
        assert!(has_ended);
        assert_eq!(
            (client.received.len() == 100, client.got_fin),
            (has_fin, has_fin)
        );
    }
}
