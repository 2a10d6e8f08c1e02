//! Counts calls, time and errors by command, for `INFO`.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use haystack_wire::Instant;

use super::refusals::Refusals;
use crate::commands::table::{COMMANDS, Command, Kind};
use crate::locked::Locked;
use crate::protocol::reply::Reply;

/// Scripts choose their error codes. Any beyond this number or this length count as `ERR`.
const ERROR_CODES_MAX: usize = 128;
const ERROR_CODE_BYTES_MAX: usize = 32;
/// An idle connection keeps room for this many commands.
const KEPT_COMMANDS: usize = 16;

/// What is counted for each command.
#[derive(Clone, Copy)]
pub(super) enum Figure {
    Calls,
    Nanoseconds,
    /// Requests that were refused before they ran. They do not count as calls.
    Rejected,
    Failed,
}

/// One gateway's counters, which any thread may read.
#[derive(Debug)]
pub(super) struct CommandStats {
    /// By [`Command::index`] and [`Figure`].
    commands: Box<[[AtomicU64; 4]]>,
    pub(super) errors: Locked<BTreeMap<String, u64>>,
    pub(super) refusals: Locked<Refusals>,
}

impl CommandStats {
    pub(super) fn new() -> Self {
        Self {
            commands: COMMANDS.iter().map(|_| Default::default()).collect(),
            errors: Locked::default(),
            refusals: Locked::default(),
        }
    }

    /// Only the owning gateway adds, so this needs no locked instruction.
    pub(super) fn add(&self, command: &Command, figure: Figure, amount: u64) {
        let counter = &self.commands[command.index][figure as usize];
        counter.store(counter.load(Relaxed).wrapping_add(amount), Relaxed);
    }

    pub(super) fn get(&self, command: &Command, figure: Figure) -> u64 {
        self.commands[command.index][figure as usize].load(Relaxed)
    }

    /// Counts a reply if it is an error.
    #[inline]
    fn note_reply(&self, command: Option<&&Command>, reply: &Reply) {
        match reply {
            Reply::Error(text) => self.note_error(command.copied(), text.as_bytes()),
            Reply::Refused(error) => self.note_error(command.copied(), error.text.as_bytes()),
            Reply::Encoded(bytes) if bytes.starts_with(b"-") => {
                self.note_error(command.copied(), &bytes[1..])
            }
            _ => {}
        }
    }

    #[cold]
    fn note_error(&self, command: Option<&Command>, text: &[u8]) {
        command.inspect(|command| self.add(command, Figure::Failed, 1));
        let mut errors = self.errors.write();
        let code = text.split(u8::is_ascii_whitespace).next().and_then(|code| str::from_utf8(code).ok());
        let is_counted = |code: &&str| {
            (1..=ERROR_CODE_BYTES_MAX).contains(&code.len())
                && code.bytes().all(|byte| byte.is_ascii_uppercase())
                && (errors.len() < ERROR_CODES_MAX || errors.contains_key(*code))
        };
        let code = code.filter(is_counted).unwrap_or("ERR").to_owned();
        *errors.entry(code).or_default() += 1;
    }
}

/// The commands that a connection is running: one command, a run of pipelined ones, or `EXEC` followed by its queue.
#[derive(Debug, Default)]
pub(super) struct Running {
    commands: Vec<&'static Command>,
    answered: usize,
    /// When the first command began.
    pub(super) since: Instant,
}

impl Running {
    pub(super) fn push(&mut self, command: &'static Command) {
        self.commands.push(command);
    }

    /// The name of the oldest unanswered command.
    pub(super) fn name(&self) -> Option<&'static str> {
        self.commands.get(self.answered).map(|command| command.name)
    }

    /// Attributes a reply to the oldest unanswered command.
    #[inline]
    pub(super) fn note_reply(&mut self, stats: &CommandStats, reply: &Reply) {
        let command = self.commands.get(self.answered);
        stats.note_reply(command, reply);
        self.answered += usize::from(command.is_some());
        if let Reply::Array(replies) = reply
            && command.is_some_and(|command| matches!(command.kind, Kind::Exec))
        {
            replies
                .iter()
                .zip(&self.commands[self.answered..])
                .for_each(|(reply, it)| stats.note_reply(Some(it), reply));
            self.answered = self.commands.len();
        }
    }

    /// Counts the answered commands, and divides the elapsed time evenly among them. Forgets the other commands.
    #[inline]
    pub(super) fn finish(&mut self, stats: &CommandStats, now: Instant) {
        let Some(share) =
            now.as_nanos().saturating_sub(self.since.as_nanos()).checked_div(self.answered as u64)
        else {
            return;
        };
        for command in &self.commands[..std::mem::take(&mut self.answered)] {
            stats.add(command, Figure::Calls, 1);
            stats.add(command, Figure::Nanoseconds, share);
        }
        self.commands.clear();
        self.commands.shrink_to(KEPT_COMMANDS);
    }
}
