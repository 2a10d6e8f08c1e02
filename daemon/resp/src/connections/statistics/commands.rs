//! Counts calls, time, errors and refusals by command.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use haystack_commands::locked::Locked;
use haystack_commands::protocol::{Limit, LimitError, Reply};
use haystack_commands::table::{COMMANDS, Command, Kind};
use haystack_wire::Instant;

use super::latency::{Histograms, LATENCY_BUCKETS, add, latency_bucket};
use super::slow_log::abridge;

/// Scripts choose their error codes. Any beyond this number or this length count as `ERR`.
const ERROR_CODES_MAX: usize = 128;
const ERROR_CODE_BYTES_MAX: usize = 32;
/// An idle connection keeps room for this many commands.
const KEPT_COMMANDS: usize = 16;

/// What is counted for each command.
#[derive(Clone, Copy)]
pub(crate) enum Figure {
    Calls,
    Nanoseconds,
    /// Requests that were refused before they ran. They do not count as calls.
    Rejected,
    Failed,
}

/// One gateway's counters, which any thread may read.
#[derive(Debug, Default)]
pub(crate) struct CommandStats {
    /// By [`Command::index`] and [`Figure`].
    commands: Box<[[AtomicU64; 4]]>,
    /// The calls by [`Command::index`] and by the bucket of their time.
    buckets: Box<[[AtomicU64; LATENCY_BUCKETS]]>,
    pub(crate) latencies: Histograms,
    /// Unlike `errors`, this is never reset.
    error_count: AtomicU64,
    pub(crate) errors: Locked<BTreeMap<String, u64>>,
    pub(crate) refusals: Locked<Refusals>,
}

impl CommandStats {
    pub(crate) fn new() -> Self {
        Self {
            commands: COMMANDS.iter().map(|_| Default::default()).collect(),
            buckets: COMMANDS.iter().map(|_| Default::default()).collect(),
            ..Self::default()
        }
    }

    pub(crate) fn add(&self, command: &Command, figure: Figure, amount: u64) {
        add(&self.commands[command.index][figure as usize], amount);
    }

    pub(crate) fn error_count(&self) -> u64 {
        self.error_count.load(Relaxed)
    }

    pub(crate) fn get(&self, command: &Command, figure: Figure) -> u64 {
        self.commands[command.index][figure as usize].load(Relaxed)
    }

    /// The calls of a command whose time lies in this bucket.
    pub(crate) fn calls_in(&self, command: &Command, bucket: usize) -> u64 {
        self.buckets[command.index][bucket].load(Relaxed)
    }

    /// Counts a reply if it is an error.
    #[inline]
    fn note_reply(&self, command: Option<&Command>, reply: &Reply) {
        match reply {
            Reply::Error(text) => self.note_error(command, text.as_bytes()),
            Reply::Refused(error) => self.note_error(command, error.text.as_bytes()),
            Reply::Encoded(bytes) if bytes.starts_with(b"-") => self.note_error(command, &bytes[1..]),
            _ => {}
        }
    }

    #[cold]
    fn note_error(&self, command: Option<&Command>, text: &[u8]) {
        command.inspect(|command| self.add(command, Figure::Failed, 1));
        add(&self.error_count, 1);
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

/// A command that has begun.
#[derive(Debug)]
pub(crate) struct Begun {
    pub(super) command: &'static Command,
    /// Empty for a large request, whose memory must not outlast its reservation.
    pub(super) words: Vec<Bytes>,
    /// Whether it belongs to the transaction of the preceding `EXEC`.
    pub(super) is_queued: bool,
}

impl Begun {
    /// The names of the command's keys, unless its request is large.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        (!self.words.is_empty()).then(|| self.command.keys(&self.words)).into_iter().flatten()
    }
}

/// The commands that a connection is running: one command, or a run of pipelined ones. An `EXEC` is followed by its queue.
#[derive(Debug)]
pub(crate) struct Running {
    /// The counters of the gateway that serves the connection.
    stats: Arc<CommandStats>,
    commands: Vec<Begun>,
    /// How many of the commands are counted, and how many are answered.
    finished: usize,
    answered: usize,
    /// The index and the abridged words of the first command of a large request.
    pub(super) large: Option<(usize, Vec<Bytes>)>,
    /// When the first unfinished command began.
    pub(super) since: Instant,
}

impl Running {
    pub(crate) const fn new(stats: Arc<CommandStats>) -> Self {
        Self { stats, commands: Vec::new(), finished: 0, answered: 0, large: None, since: Instant::ZERO }
    }

    pub(crate) fn move_to(&mut self, stats: Arc<CommandStats>) {
        self.stats = stats;
    }

    /// Measures the time of the unfinished commands from this moment.
    pub(crate) const fn time_from(&mut self, start: Instant) {
        self.since = start;
    }

    pub(crate) fn note_large(&mut self, command: &Command, words: &[Bytes]) {
        self.large = Some((command.index, abridge(words)));
    }

    /// Reports a refusal of the oldest unanswered command.
    #[cold]
    pub(crate) fn note_refusal(&self, error: &LimitError, client: SocketAddr) {
        let command = self.commands.get(self.answered).map(|begun| begun.command.name);
        self.stats.refusals.write().note(Refused { error: error.clone(), client, command });
    }

    pub(crate) fn push(&mut self, command: &'static Command, words: Vec<Bytes>) {
        self.commands.push(Begun { command, words, is_queued: false });
    }

    /// Adds a command to the transaction of the last `EXEC`.
    pub(crate) fn push_queued(&mut self, command: &'static Command) {
        self.commands.push(Begun { command, words: Vec::new(), is_queued: true });
    }

    pub(crate) const fn len(&self) -> usize {
        self.commands.len()
    }

    /// Adds the words of the commands from this position on, once nothing else needs them.
    #[inline]
    pub(crate) fn keep(&mut self, first: usize, words: impl IntoIterator<Item = Vec<Bytes>>) {
        self.commands.iter_mut().skip(first).zip(words).for_each(|(begun, words)| begun.words = words);
    }

    /// Attributes a reply to the oldest unanswered command.
    #[inline]
    pub(crate) fn note_reply(&mut self, reply: &Reply) {
        let command = self.commands.get(self.answered).map(|begun| begun.command);
        self.stats.note_reply(command, reply);
        self.answered += usize::from(command.is_some());
        if command.is_some_and(|command| matches!(command.kind, Kind::Exec)) {
            self.note_queued(reply);
        }
    }

    /// Attributes the parts of a reply to the commands of its transaction. If that has failed, they have not run.
    fn note_queued(&mut self, reply: &Reply) {
        let len = self.commands[self.answered..].iter().take_while(|it| it.is_queued).count();
        let queued = self.answered..self.answered + len;
        if let Reply::Array(replies) = reply {
            for (reply, begun) in replies.iter().zip(&self.commands[queued]) {
                self.stats.note_reply(Some(begun.command), reply);
            }
            self.answered += len;
        } else {
            self.commands.drain(queued);
        }
    }

    /// The commands that are answered, and not counted yet.
    pub(crate) fn answered(&self) -> &[Begun] {
        &self.commands[self.finished..self.answered]
    }

    /// Counts the [answered](Self::answered) commands, and divides their time evenly among them. After the last unit of a
    /// run, forgets the other commands.
    #[inline]
    pub(super) fn finish(&mut self, nanos: u64, is_last: bool) {
        let count = self.answered().len() as u64;
        let share = nanos / count.max(1);
        let bucket = latency_bucket(nanos / 1000);
        for Begun { command, .. } in self.answered() {
            add(&self.stats.buckets[command.index][bucket], 1);
            self.stats.add(command, Figure::Calls, 1);
            self.stats.add(command, Figure::Nanoseconds, share);
        }
        self.stats.latencies.record(self.answered().iter().map(|begun| begun.command), nanos);
        self.finished = self.answered;
        if is_last {
            self.finished = 0;
            self.answered = 0;
            self.large = None;
            self.commands.clear();
            self.commands.shrink_to(KEPT_COMMANDS);
        } else if 2 * self.finished >= self.commands.len() {
            // The run of a shared connection may never end.
            self.commands.drain(..self.finished);
            self.finished = 0;
            self.answered = 0;
        }
    }
}

/// A refused request, for the log, since many libraries swallow the error.
#[derive(Debug)]
pub struct Refused {
    /// The error that the client got.
    pub error: LimitError,
    /// The client's address.
    pub client: SocketAddr,
    /// The command's name, if the request got that far.
    pub command: Option<&'static str>,
}

#[derive(Debug, Default)]
pub(crate) struct Refusals {
    pub(crate) counts: [u64; Limit::ALL.len()],
    /// For each limit, the latest refusal that the driver has not taken.
    latest: BTreeMap<Limit, Refused>,
}

impl Refusals {
    #[cold]
    pub(crate) fn note(&mut self, refused: Refused) {
        self.counts[refused.error.limit as usize] += 1;
        self.latest.insert(refused.error.limit, refused);
    }

    pub(crate) fn poll(&mut self) -> Option<Refused> {
        self.latest.pop_first().map(|(_, refused)| refused)
    }
}
