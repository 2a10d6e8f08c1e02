//! What a connection knows about its current pipeline, in order to recognize resends (docs/internals/redis.md#pipelines-and-resends).

use haystack_wire::Instant;

use super::overdue::{Attempt, Key};

#[derive(Debug, Default)]
pub(super) struct Trace {
    pub(super) attempt: Attempt,
    /// Its length when it was compared, if it was one command or transaction then.
    pub(super) lone_bytes: Option<u64>,
    /// The input since the latest silence, with its stream offset. It may be a resend on the same connection.
    pub(super) later: Option<(u64, Attempt)>,
    /// When the work that waits for further input is reviewed next.
    pub(super) review_at: Instant,
    /// The stream offsets of its first byte, and of the end of the input.
    pub(super) start: u64,
    pub(super) received: u64,
    /// When its latest input was read, and since when the gateway has been ready for more.
    pub(super) input_at: Instant,
    pub(super) silent_since: Instant,
    /// Whether its latest input ended within a line, so that more must follow.
    pub(super) is_cut_short: bool,
    /// Whether its client has fallen silent. Later input is that of other threads, or a resend.
    pub(super) is_sent: bool,
    /// Whether the gateway reads on to the end of the pipeline. A silence does not show in input that waits in the kernel.
    pub(super) reads_on: bool,
    /// Since when its comparison has waited for the [progress](super::progress) of other threads.
    pub(super) awaits_threads_since: Option<Instant>,
    pub(super) stage: Stage,
    pub(super) resend: Option<Resend>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    /// It was not compared with the listed pipelines yet, and its head may still grow.
    #[default]
    New,
    Compared,
    /// Listed, because it may outlast a timeout that the daemon does not know.
    Slow(Key),
    /// Still listed, because its last reply may have come too late.
    Late(Key),
    /// Answered just within a timeout that the daemon knows, and that may still end before the client has read all replies.
    Unread,
    /// Listed, because its client has closed the connection while it waited.
    Abandoned(Key),
    Finished,
}

/// The part of the input that repeats a listed pipeline. It lasts at least until all input is answered.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resend {
    pub(super) start: u64,
    /// Further pieces belong to it up to this offset and time.
    pub(super) end: u64,
    pub(super) until: Instant,
}

impl Trace {
    /// Whether the command at this stream offset belongs to a resend.
    pub(super) fn is_resent(&self, position: u64) -> bool {
        self.resend.is_some_and(|resend| resend.start <= position)
    }
}
