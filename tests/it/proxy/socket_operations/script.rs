//! Generates the operations of both ends of a connection from a seed.
//!
//! The ends run at the same time. A step only waits for the other end if TCP itself would let the
//! result depend on their timing.

use fastrand::Rng;

/// Maximum number of bytes that an end leaves unread. A receive buffer has room for them.
const UNREAD_MAX: usize = 30_000;

/// Lengths of writes: around a segment, the proxy's buffer and its pipe.
const LENGTHS: [usize; 10] = [
    1, 2, 100, 1448, 1449, 16_383, 16_384, 16_385, 70_000, 300_000,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Write(usize),
    /// Sends an urgent byte, which is not part of the stream that the other end reads.
    WriteUrgent,
    Read(usize),
    /// Reads until a FIN or an error.
    ReadToEnd,
    /// Writes until that fails.
    WriteToEnd,
    HalfClose,
    /// Waits until this end has an unread byte, so that `Close` sends a RST.
    WaitForByte,
    /// Closes the socket when all its bytes are acknowledged.
    Close,
    /// Same as `Close`, but always with a RST.
    Reset,
}

#[derive(Clone, Copy, Debug)]
pub struct Step {
    pub operation: Operation,
    /// Number of steps that the other end must have finished before.
    pub after: usize,
}

/// One end, after the steps so far.
#[derive(Default)]
struct End {
    steps: Vec<Step>,
    /// Number of its steps up to the last one that sends something.
    sending_steps: usize,
    /// Bytes of the other end that it has not read.
    unread: usize,
    /// Bytes before an urgent byte of the other end, until it has read past that byte.
    before_urgent: Option<usize>,
    is_half_closed: bool,
}

impl End {
    fn add(&mut self, operation: Operation, after: usize) {
        self.steps.push(Step { operation, after });
    }

    fn send(&mut self, operation: Operation, after: usize) {
        self.add(operation, after);
        self.sending_steps = self.steps.len();
    }

    fn read(&mut self, length: usize) {
        self.add(Operation::Read(length), 0);
        self.unread -= length;
        self.before_urgent = self.before_urgent.and_then(|left| left.checked_sub(length));
    }
}

/// Returns the steps of the client and of the server.
pub fn generate(seed: u64) -> [Vec<Step>; 2] {
    let (mut random, mut ends) = (Rng::with_seed(seed), <[End; 2]>::default());
    for _ in 0..random.usize(0..20) {
        let (own, other) = select(&mut random, &mut ends);
        add_traffic(&mut random, own, other);
    }
    let (own, other) = select(&mut random, &mut ends);
    add_end(&mut random, own, other);
    ends.map(|end| end.steps)
}

fn select<'a>(random: &mut Rng, [a, b]: &'a mut [End; 2]) -> (&'a mut End, &'a mut End) {
    if random.bool() { (a, b) } else { (b, a) }
}

fn add_traffic(random: &mut Rng, own: &mut End, other: &mut End) {
    match random.u8(0..16) {
        0..5 if own.unread > 0 => own.read(random.usize(1..=own.unread)),
        _ if own.is_half_closed => {}
        5 => {
            own.send(Operation::HalfClose, 0);
            own.is_half_closed = true;
        }
        // A second urgent byte would turn an unread one into an ordinary byte.
        6..9 if other.before_urgent.is_none() => {
            own.send(Operation::WriteUrgent, other.steps.len());
            other.before_urgent = Some(other.unread);
        }
        _ => {
            let length = LENGTHS[random.usize(..LENGTHS.len())];
            own.send(Operation::Write(length), 0);
            other.unread += length;
            if other.unread > UNREAD_MAX {
                other.read(other.unread - random.usize(..UNREAD_MAX));
            }
        }
    }
}

/// Lets `own` close its socket, and `other` notice that.
fn add_end(random: &mut Rng, own: &mut End, other: &mut End) {
    if own.unread > 0 && random.bool() {
        own.read(own.unread);
    }
    // An urgent byte also counts as unread, but the proxy drops it.
    let resets = random.u8(0..4) == 0 || own.unread == 0 && own.before_urgent.is_some();
    if own.unread > 0 {
        own.add(Operation::WaitForByte, 0);
    }
    let operation = match resets {
        true => Operation::Reset,
        false => Operation::Close,
    };
    let is_orderly = !resets && own.unread == 0;
    let writes_late = is_orderly && !other.is_half_closed && random.bool();
    if writes_late && !own.is_half_closed {
        // `Close` then waits until the FIN has arrived. A RST from another CPU could overtake it.
        own.add(Operation::HalfClose, 0);
    }
    own.add(operation, other.sending_steps);
    let has_fin = own.is_half_closed || is_orderly;
    if writes_late {
        // The closed socket answers this with a RST, which follows its FIN.
        other.add(Operation::Write(1), own.steps.len());
    }
    other.add(Operation::ReadToEnd, 0);
    if has_fin && !other.is_half_closed {
        other.add(Operation::WriteToEnd, own.steps.len());
    }
}
