//! Decodes the cached reply of a write. A session stores it without the kind of its write, which the caller must know.

use haystack_wire::arena::detached;
use haystack_wire::codec::{Decode as _, Reader};
use haystack_wire::ids::{LogIndex, Version};
use haystack_wire::message::blind_write::BlindWrite;
use haystack_wire::message::client::{Effect, Outcome, Versioned};
use haystack_wire::message::data::{Decision, OpResult, Verdict};
use haystack_wire::message::flush::Flush;
use haystack_wire::message::forward::{Receipt, reply_in};
use haystack_wire::unlisted_variant;

use super::Answer;

/// How a write is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// Like a [`Request::Write`](super::Request::Write). Any other write is reported as `Written` if it has taken effect,
    /// and otherwise as an empty `Mismatch`.
    Plain,
    /// Like a commit, or like a forwarded command if it is one. A PUT or a successful CAS is `Then([Done])` without a
    /// previous version, a DELETE is `Then([Done])`, and a failed CAS is `Otherwise([Got])`.
    Transaction,
    /// Like a commit with receipts.
    Receipts,
    /// Like a flush.
    Flush,
    /// Like a blind write.
    BlindWrite,
}

impl Form {
    /// The answer in an outcome, if that is a cached reply. It does not pin the receive buffer.
    #[inline(always)]
    pub(crate) fn answer(self, outcome: &Outcome) -> Option<Answer> {
        match *outcome {
            Outcome::Applied { at, ref effect } => {
                let effect = match effect {
                    Effect::Mismatch { actual } => Effect::Mismatch { actual: actual.as_ref().map(copied) },
                    other => other.clone(),
                };
                Some(match self {
                    Self::Plain => Answer::Applied { at, effect },
                    _ => Answer::Executed { at, verdict: verdict_of(effect) },
                })
            }
            Outcome::Executed { at, ref decision } => Some(match reply_in(decision) {
                Some(_) if self == Self::Plain => Answer::Applied { at, effect: Effect::Written },
                Some(reply) => {
                    Answer::Forwarded(detached(&reply), Some(at.index).filter(|it| *it > LogIndex::ZERO))
                }
                None => self.of_verdict(at, decode_decision(decision)?.verdict),
            }),
            _ => None,
        }
    }

    pub(crate) fn of_verdict(self, at: Version, verdict: Verdict) -> Answer {
        match self {
            Self::Plain if matches!(verdict, Verdict::Then(_)) => {
                Answer::Applied { at, effect: Effect::Written }
            }
            Self::Plain => Answer::Applied { at, effect: Effect::Mismatch { actual: None } },
            Self::Flush => Flush::slots_in(&verdict).map_or(Answer::Unsuited, Answer::Flushed),
            Self::BlindWrite => BlindWrite::count_in(&verdict).map_or(Answer::Unsuited, Answer::Added),
            Self::Receipts
                if let unusable = Receipt::unusable_in(&verdict)
                    && !unusable.is_empty() =>
            {
                Answer::Unusable(unusable)
            }
            Self::Transaction | Self::Receipts => Answer::Executed { at, verdict },
        }
    }
}

/// Decodes a decision, copying its keys and values so that they do not pin the receive buffer.
pub(crate) fn decode_decision(bytes: &[u8]) -> Option<Decision> {
    let mut reader = Reader::new(bytes);
    Decision::decode(&mut reader).ok().filter(|_| reader.remaining() == 0)
}

/// Copies a value out of the receive buffer, which a caller that keeps the value would otherwise pin.
pub(crate) fn copied(found: &Versioned) -> Versioned {
    Versioned { value: detached(&found.value), version: found.version }
}

/// The verdict of the transaction that is equivalent to a plain write.
fn verdict_of(effect: Effect) -> Verdict {
    match effect {
        Effect::Written => Verdict::Then(vec![OpResult::Done { previous: None }]),
        Effect::Deleted { previous } => Verdict::Then(vec![OpResult::Done { previous }]),
        Effect::Mismatch { actual } => Verdict::Otherwise(vec![OpResult::Got(actual.map(Into::into))]),
        _ => unlisted_variant(),
    }
}
