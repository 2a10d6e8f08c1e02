//! Applies the calls of large commits, and keeps their records in step with the sessions that decide them.

use bytes::Bytes;
use haystack_instrument::mutation::mutated;
use haystack_wire::codec::encode_whole;
use haystack_wire::ids::{LogIndex, SessionId};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::Outcome;
use haystack_wire::message::data::{Decision, TransactionId, Verdict};
use haystack_wire::message::large::{CommitRecord, LARGE_SEQ, LargeCall, LargeReply, Phase, Share};

use super::Store;
use crate::large::set_record;
use crate::replies::{Answer, CachedReply};
use crate::sessions::{Window, window};

/// A record whose partitions apply no parts.
fn undecided(phase: Phase, slots: impl IntoIterator<Item = SlotRange>) -> CommitRecord {
    CommitRecord {
        phase,
        shares: slots.into_iter().map(|slots| Share { slots, below: LogIndex::ZERO }).collect(),
    }
}

impl Store {
    /// Returns `None`, and changes nothing, if the call cannot be decoded.
    #[cold]
    pub(super) fn apply_large(&mut self, time: u64, body: &[u8]) -> Option<Outcome> {
        let call = LargeCall::of(&Bytes::copy_from_slice(body))?;
        self.keys.advance_clock(time);
        Some(self.run_large(call))
    }

    fn run_large(&mut self, call: LargeCall) -> Outcome {
        let primary = match &call {
            LargeCall::Decide { session, seq, ack_below, id, shares } => {
                return self.decide(*id, (*session, *seq), *ack_below, shares);
            }
            LargeCall::Stage { id, parts, .. } => return self.keys.stage(*id, parts),
            LargeCall::Slice { share, .. } | LargeCall::HidingSlice { share, .. } => share.slots.first,
            LargeCall::Open { primary, .. } | LargeCall::OpenAs { primary, .. } => *primary,
            LargeCall::Renew { id }
            | LargeCall::Abort { id }
            | LargeCall::Report { id, .. }
            | LargeCall::Forget { id } => id.primary,
        };
        if let Err(refusal) = self.keys.rows.owned(primary) {
            return self.keys.rows.refuse_slot(refusal);
        }
        self.keep_owner(&call);
        let commits = self.keys.large_commits();
        match call {
            LargeCall::Open { slots, .. } | LargeCall::OpenAs { slots, .. } => {
                // The entry's position makes the ID unique, and a repeated `Open` only starts another, empty commit.
                let session =
                    SessionId { group: self.keys.rows.group, index: self.keys.rows.current_version().index };
                let id = TransactionId { session, seq: LARGE_SEQ, primary };
                set_record(&mut self.keys.rows, id, Some(&undecided(Phase::Open, slots)));
                return LargeReply::Opened(id).into();
            }
            LargeCall::Slice { id, share, work, serial }
            | LargeCall::HidingSlice { id, share, work, serial } => {
                if self.keys.slice(id, share.below, work, matches!(call, LargeCall::HidingSlice { .. })) {
                    self.update_reply(id);
                }
                let has_more = self.keys.large_commits().has_parts(id);
                return LargeReply::Sliced { id, slots: self.slots(), has_more, serial }.into();
            }
            // Only an open commit can be aborted. The log thus orders `Abort` and `Decide`, and the first one wins.
            LargeCall::Abort { id }
                if let Some(CommitRecord { phase: Phase::Open, shares }) = commits.record(id) =>
            {
                set_record(&mut self.keys.rows, id, Some(&CommitRecord { phase: Phase::Aborted, shares }));
            }
            // No one knows an ID before its record exists, and the record outlives all parts that must be applied.
            LargeCall::Report { id, slots } if commits.record(id).is_none() => {
                set_record(&mut self.keys.rows, id, Some(&undecided(Phase::Aborted, [slots])));
            }
            LargeCall::Forget { id } => set_record(&mut self.keys.rows, id, None),
            _ => {}
        }
        LargeReply::Done.into()
    }

    fn decide(
        &mut self,
        id: TransactionId,
        (session, seq): (SessionId, u64),
        ack_below: u64,
        shares: &[Share],
    ) -> Outcome {
        let primary = self.keys.rows.owned(id.primary);
        if let Some(at) = self.keys.large_commits().decided_at(id, session, seq) {
            // While the commit is being applied, its cached reply may lack the final version, so a retry keeps waiting.
            self.keys.rows.stats.duplicates += 1;
            return LargeReply::Applying { at, progress: 0 }.into();
        }
        let Some(known) = self.sessions.get(session) else { return self.unknown(primary) };
        let ack_below = ack_below.max(known.ack_below);
        if window(ack_below, seq) != Window::Inside {
            return self.outside_window(ack_below, seq);
        }
        // A fence may have taken this number, and its client then relies on the commit never being decided under it.
        if let Some(outcome) = known.reply(seq).map(|reply| reply.answer.outcome()) {
            self.keys.rows.stats.duplicates += 1;
            return outcome;
        }
        let slot = match primary {
            Ok(slot) => slot,
            Err(refusal) => return self.keys.rows.refuse_slot(refusal),
        };
        let reply = |answer| CachedReply { seq, slot, answer };
        // Parts are discarded only after their commit is closed, so an open commit still has all that it has staged.
        let is_open = self.keys.large_commits().record(id).is_some_and(|record| record.phase == Phase::Open);
        if !is_open && !mutated!(self.keys.rows.limits, AbortedCommitDecided) {
            return self.remember(session, ack_below, reply(Answer::NeverApplies));
        }
        // This is the commit point. The shares fix which parts belong to the commit, whatever is staged later.
        let record = CommitRecord { phase: Phase::Committed { session, seq }, shares: shares.to_vec() };
        set_record(&mut self.keys.rows, id, Some(&record));
        self.keys.rows.stats.transactions += 1;
        let at = self.keys.rows.current_version();
        let decision = encode_whole(&Decision { updates: Vec::new(), verdict: Verdict::Then(Vec::new()) });
        self.remember(session, ack_below, reply(Answer::Executed(Box::new((at, decision)))));
        LargeReply::Applying { at, progress: 0 }.into()
    }

    /// Makes the decision's cached reply name the current entry, because clients take a reply's position for the version
    /// that they have written.
    fn update_reply(&mut self, id: TransactionId) {
        let at = self.keys.rows.current_version();
        if let Some(CommitRecord { phase: Phase::Committed { session, seq }, .. }) =
            self.keys.large_commits().record(id)
            && let Some(mut open) = self.sessions.open(session)
        {
            self.keys.rows.overlays.save_session(session, &open);
            open.touch(at.index);
            open.move_reply(seq, at);
        }
    }
}
