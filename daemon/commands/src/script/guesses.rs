//! Decides how a script continues after a command has missed data.
//!
//! The further a script runs, the more of its keys one pass discovers. A poor guess costs only time.
//!
//! At first, the script assumes that a missed key or row is absent, and its result stands if the read confirms that. But
//! a line such as `sum = sum + redis.call('GET', key)` fails on an absent key. Later passes therefore imitate the reply
//! to a similar earlier command. Such a pass only discovers keys, and its result is discarded. Every pass has the same
//! time and random seed.
//!
//! The errors of a wrong guess are discarded with the pass, a limit on misses ends its loops, and a script that is
//! aborted runs again without guesses.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::protocol::Reply;

/// This many commands may miss data in any pass. The limit ends loops that only a wrong guess has caused.
const MISSES_MIN: usize = 4096;
/// A script may continue on guesses for this multiple of the work that it has done before its first miss.
const GROWTH: usize = 2;
/// In the bulk lane, one more command may miss data for each such amount of input. A list's element then allows about ten.
const INPUT_BYTES_PER_MISS: usize = 4;
/// The number of recent commands that can be imitated.
const SAMPLES_MAX: usize = 32;
/// The work of a command, expressed in bytes of its reply.
const COMMAND_BYTES: usize = 64;

/// What a script's command replies if its data has not been read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Guessing {
    /// The script stops at its first miss.
    Never,
    /// Unknown keys and rows count as absent. The result stands if they are.
    #[default]
    Absence,
    /// A command that misses gets the reply of the most similar earlier command. This keeps a loop going that would fail
    /// on nil. The result never stands.
    Imitation,
}

/// What to do with a command that has missed data.
pub(super) enum Guess {
    Stop,
    /// Keep the reply that the command has computed.
    Keep,
    Replace(Reply),
}

/// The guesses of one run of a script.
#[derive(Clone, Debug, Default)]
pub(super) struct Guesser {
    /// The number of commands before the first miss.
    exact: usize,
    missed: usize,
    /// The misses that the size of the script's input justifies.
    expected: usize,
    /// The last commands before the first miss, with their replies.
    samples: VecDeque<(Vec<Bytes>, Reply)>,
    /// The work that imitated commands may still cause.
    credit: usize,
    /// The words of the last imitated command.
    imitated: Vec<Bytes>,
}

/// The number of bytes that the corresponding words of two commands share at their starts and ends.
fn similarity(a: &[Bytes], b: &[Bytes]) -> usize {
    let shared = |(a, b): (&Bytes, &Bytes)| {
        let start = a.iter().zip(b.iter()).take_while(|(a, b)| a == b).count();
        start + a[start..].iter().rev().zip(b[start..].iter().rev()).take_while(|(a, b)| a == b).count()
    };
    a.iter().zip(b).map(shared).sum()
}

impl Guesser {
    /// Lets a loop over an input of this size discover all its keys in one pass.
    pub(super) const fn allow_for(&mut self, input_bytes: usize) {
        self.expected = input_bytes / INPUT_BYTES_PER_MISS;
    }

    /// Records a command that precedes the first miss.
    pub(super) fn observe(&mut self, guessing: Guessing, words: &[Bytes], reply: &Reply) {
        self.exact += 1;
        if guessing == Guessing::Imitation {
            self.credit += GROWTH * (COMMAND_BYTES + reply.size());
            self.samples.truncate(SAMPLES_MAX - 1);
            self.samples.push_front((words.to_vec(), reply.clone()));
        }
    }

    pub(super) fn guess(&mut self, guessing: Guessing, words: &[Bytes]) -> Guess {
        self.missed += 1;
        // A repeated command shows that the script follows its replies, so more imitations would discover nothing.
        if guessing == Guessing::Never
            || self.missed > MISSES_MIN + self.expected + GROWTH * self.exact
            || self.imitated == words
        {
            return Guess::Stop;
        }
        let candidates = self.samples.iter().rev().filter(|(sample, _)| sample[0] == words[0]);
        let best =
            candidates.max_by_key(|(sample, _)| (sample.len() == words.len(), similarity(sample, words)));
        let Some((_, reply)) = best else { return Guess::Keep };
        let Some(credit) = self.credit.checked_sub(COMMAND_BYTES + reply.size()) else { return Guess::Stop };
        self.credit = credit;
        self.imitated = words.to_vec();
        Guess::Replace(reply.clone())
    }

    pub(super) const fn has_imitated(&self) -> bool {
        !self.imitated.is_empty()
    }
}
