//! What clients may have done in one turn beyond what its datagrams pay for. The driver bounds a turn by datagrams, and a few of
//! them could else take seconds, in which no peer is heard. Each datagram brings its own share, so that nobody uses up another's.
//! What is over is dropped, and asked for again as after any silence.

/// Bytes of batches that may be read beyond those that have just arrived (judgement: some milliseconds of work). A client could
/// else send megabytes of them but for their last bytes, and then all of these at once.
pub(super) const AHEAD_BYTES: usize = 128 << 10;
/// Questions for the map, the status and the like, beyond one for each datagram (judgement: a status is asked for in three bytes,
/// and takes some 100 us).
pub(super) const QUESTIONS: usize = 256;

/// What is used up.
#[derive(Debug, Default)]
pub(super) struct Allowance {
    ahead: usize,
    questions: usize,
}

impl Allowance {
    /// A datagram of so many bytes has arrived.
    pub(super) const fn on_arrived(&mut self, bytes: usize) {
        self.ahead = self.ahead.saturating_sub(bytes);
        self.questions = self.questions.saturating_sub(1);
    }

    pub(super) fn end_turn(&mut self) {
        *self = Self::default();
    }

    /// Whether a batch of so many bytes is read.
    pub(super) const fn take_batch(&mut self, bytes: usize) -> bool {
        take(&mut self.ahead, bytes, AHEAD_BYTES)
    }

    /// Whether a question is answered.
    pub(super) const fn take_question(&mut self) -> bool {
        take(&mut self.questions, 1, QUESTIONS)
    }
}

const fn take(used: &mut usize, more: usize, most: usize) -> bool {
    let fits = *used + more <= most;
    if fits {
        *used += more;
    }
    fits
}
