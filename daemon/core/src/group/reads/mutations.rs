//! Deliberately wrong ways to confirm reads, for mutation tests.

impl super::Reads {
    /// Adds the latest read to a round that began before the read arrived.
    pub(in crate::group) fn join_running_round(&mut self) {
        if let Some(round) = self.rounds.back_mut() {
            round.asked.reads.extend(self.waiting.pop_back());
        }
    }

    pub(in crate::group) fn confirm_all(&mut self) {
        self.voted.append(&mut self.waiting);
    }
}
