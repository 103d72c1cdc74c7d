//! The life of a connection, without IO. `setup` finds a server that accepts it, and `relay` moves its
//! bytes. Both read what is known about the two sockets, and give orders through a trait.

pub(super) mod relay;
pub(super) mod setup;

/// An end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Client,
    Server,
}

impl End {
    pub(super) const BOTH: [Self; 2] = [Self::Client, Self::Server];

    pub(super) const fn other(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }
}

impl<T> std::ops::Index<End> for [T; 2] {
    type Output = T;

    fn index(&self, end: End) -> &T {
        &self[end as usize]
    }
}

impl<T> std::ops::IndexMut<End> for [T; 2] {
    fn index_mut(&mut self, end: End) -> &mut T {
        &mut self[end as usize]
    }
}

/// What is known about a socket. Events set these flags, and the machine clears the first two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Readiness {
    pub(super) is_readable: bool,
    pub(super) is_writable: bool,
    /// The peer sends nothing more, but bytes may still wait to be read.
    pub(super) has_fin: bool,
    /// The peer has sent a RST, or has vanished.
    pub(super) has_error: bool,
    /// The peer has used an urgent byte. Reads stop there, so a short read proves nothing.
    pub(super) has_urgent: bool,
    /// A call has reported that the peer is gone without a FIN. The kernel reports this only once,
    /// and a later read looks like a FIN.
    pub(super) is_aborted: bool,
}

impl Readiness {
    /// Notes the result of a read that has left no error. Returns true at the end of the stream.
    fn note_read(&mut self, read: Read) -> bool {
        match read {
            Read::End => return true,
            // This saves the read that would only find nothing, or the FIN.
            Read::Short if self.short_read_is_last() => return true,
            Read::Short if !self.has_urgent && !self.has_error => self.is_readable = false,
            Read::Nothing => self.is_readable = false,
            Read::Short | Read::Full => {}
        }
        false
    }

    /// Returns true if a short read ends the stream.
    const fn short_read_is_last(self) -> bool {
        self.has_fin && !self.has_urgent && !self.has_error
    }

    fn note_failure(&mut self, failure: Failure) {
        self.has_error = true;
        self.is_aborted |= failure == Failure::Aborted;
    }
}

/// The result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Read {
    /// No byte has arrived.
    Nothing,
    /// Some bytes, but fewer than were asked for.
    Short,
    /// Some bytes, and more may wait.
    Full,
    End,
}

/// The error of a read or a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The peer is gone without a FIN.
    Aborted,
    /// It has sent a RST after its FIN, or an earlier call has reported the error.
    Closed,
}

/// When a machine has to run again, apart from events of its sockets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step<T> {
    Wait,
    /// At this time, in microseconds since the host started.
    At(u64),
    /// After the other connections have had their turn.
    Again,
    /// Never: this is its result.
    Done(T),
}

impl<T> Step<T> {
    pub(super) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Step<U> {
        match self {
            Self::Wait => Step::Wait,
            Self::At(time) => Step::At(time),
            Self::Again => Step::Again,
            Self::Done(result) => Step::Done(convert(result)),
        }
    }
}
