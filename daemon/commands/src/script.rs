//! The messages between the gateway and a script interpreter.
//!
//! A script runs on a partial copy of the store, and has no effect but its [`Outcome`]. It can therefore run in another
//! process, be killed at any time, and be run again when a key has changed meanwhile.

mod allowance;
mod binding;
mod demands;
mod guesses;
mod loaded;
mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher as _;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::grant::{Databases, Grant};
use rustc_hash::FxBuildHasher;
use serde::{Deserialize, Serialize};

use crate::access::check_key;
pub use crate::buffer::Supply;
use crate::buffer::{Effects, Listing, WriteBuffer};
use crate::context::Context;
use crate::copies::Copies;
pub use crate::digest::Hash;
use crate::limits::{Limits, SCRIPT_STEP_BYTES, SCRIPT_STEP_INPUT_BYTES, SCRIPT_STEP_TIME, SCRIPT_STEPS_MAX};
use crate::op::Op;
use crate::protocol::{Limit, LimitError, OK, Protocol, Reply, lowercase, size_of_words};
use crate::pubsub::{Party, Publication, Topic, TopicKind};
use crate::stateless;
use crate::table::{Alone, Command, Kind, Local, PubSub, unsupported};
pub use allowance::Allowance;
pub use binding::{Binding, Proof};
pub use demands::{Demand, Quota, Supplier};
pub use guesses::Guessing;
use guesses::{Guess, Guesser};
pub use loaded::ScriptStore;
pub use sources::{SourceList, Sources};

/// A batch stops growing at this size, and stops running once its outcomes have this size.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The same in the bulk lane. Each batch of a transaction carries all its keys, so there must be few.
const BULK_BATCH_BYTES_MAX: usize = 32 << 20;

const fn batch_bytes(limits: &Limits) -> usize {
    if limits.policy().runs_long_scripts { BULK_BATCH_BYTES_MAX } else { BATCH_BYTES_MAX }
}

/// The kind of channel whose subscribers this subcommand of `PUBSUB` counts, if any.
fn counted_kind(subcommand: &[u8]) -> Option<TopicKind> {
    match &*lowercase(subcommand) {
        b"numsub" => Some(TopicKind::Channel),
        b"shardnumsub" => Some(TopicKind::Shard),
        _ => None,
    }
}

/// What an interpreter does with a source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Runs a script.
    Run,
    /// Compiles and [loads](Scope::load) a script without running it.
    Load,
    /// Runs the function of a library that has exactly this name.
    CallFunction(Bytes),
    /// Runs the body of a library. The reply is an error, or its [functions](crate::functions::encode_functions).
    ListFunctions,
}

/// Tells scripts and the functions of a library apart, to predict what a call will do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Routine {
    /// A script.
    Script(Hash),
    /// A function, by the caller's database and a hash of its name.
    Function(Database, u64),
}

/// A script or function to run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Call {
    /// The Lua source.
    #[serde(skip)]
    pub source: Bytes,
    /// The hash of the source.
    pub hash: Hash,
    /// What to do with the source.
    pub action: Action,
    /// The stored keys that the script declares.
    pub keys: Vec<Bytes>,
    /// The script's `ARGV` table.
    pub arguments: Vec<Bytes>,
    /// The protocol of the caller's connection.
    pub protocol: Protocol,
    /// The data that the script may read and change.
    pub scope: Scope,
    /// Set for a call of a function.
    pub binding: Option<Box<Binding>>,
}

impl Call {
    /// Whether the call only examines or stores its source.
    pub const fn only_loads(&self) -> bool {
        matches!(self.action, Action::Load | Action::ListFunctions)
    }

    /// The code that the call runs.
    pub fn routine(&self) -> Routine {
        match &self.binding {
            // A function's habits choose its stamp, so they must be known before its code is.
            Some(binding) => {
                Routine::Function(self.scope.context.database, FxBuildHasher.hash_one(&binding.name))
            }
            None => Routine::Script(self.hash),
        }
    }

    /// The script's `KEYS` table.
    pub fn key_names(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.keys.iter().map(|key| Database::split(key).1)
    }

    /// Whether the caller may use this stored key.
    pub fn may_use(&self, key: &Bytes) -> bool {
        let (database, name) = Database::split(key);
        match self.action {
            Action::Load => self.scope.script_store.has_key(key),
            Action::ListFunctions => false,
            Action::Run | Action::CallFunction(_) => self.scope.check_key(database, name).is_ok(),
        }
    }

    /// Whether the caller's rights allow these effects on a write buffer. The interpreter checks this too, but is not
    /// trusted.
    pub fn permits(&self, effects: &Effects, buffer: &WriteBuffer) -> bool {
        let may_address = |channel: &Topic, publisher: Party| {
            self.scope.check_channel(channel).is_ok()
                && publisher.is_publisher_with(self.scope.grant.databases)
        };
        let may_publish = |(_, publication): &(Database, Publication)| match publication {
            Publication::Message(message) => {
                message.channel.kind != TopicKind::Pattern && may_address(&message.channel, message.publisher)
            }
            Publication::Event { key, classes, .. } => self.may_use(key) && *classes == buffer.outbox.classes,
        };
        // The missed rows of a renamed collection are read under its old key, which the buffer has.
        effects.missed().keys().all(|key| buffer.has(key) || self.may_use(key))
            && effects.missed_listings().all(|it| self.scope.may_list(it))
            && effects.publications.iter().all(|it| self.scope.writes() && may_publish(it))
            && effects
                .asked
                .iter()
                .all(|(channel, publisher)| self.scope.grant.rights.read && may_address(channel, *publisher))
            && effects.written_keys().all(|key| self.scope.writes() && self.may_use(key))
    }

    /// The CPU time that the script may use.
    pub fn time_limit(&self) -> Duration {
        self.scope.limits().script_time + SCRIPT_STEP_TIME * self.input_steps() as u32
    }

    /// The bytes of memory that the script may use.
    pub fn memory_limit(&self) -> usize {
        self.scope.limits().script_bytes + SCRIPT_STEP_BYTES * self.input_steps()
    }

    fn input_steps(&self) -> usize {
        if self.scope.limits().policy().runs_long_scripts {
            return 0;
        }
        let bytes = self.scope.buffer.read_bytes()
            + self.scope.buffer.written_bytes()
            + self.arguments.iter().map(Bytes::len).sum::<usize>();
        (bytes / SCRIPT_STEP_INPUT_BYTES).min(SCRIPT_STEPS_MAX)
    }
}

/// The keys of a running script, and its rights.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Scope {
    #[serde(skip)]
    buffer: WriteBuffer,
    /// The context of the script's commands.
    pub context: Context,
    /// The seed of the script's random numbers. It stays the same when the script runs again with more data.
    pub seed: u64,
    /// How commands that miss data are answered.
    pub guessing: Guessing,
    /// How often the script may demand data instead.
    pub quota: Quota,
    #[serde(skip)]
    guesser: Guesser,
    /// Set from the batch.
    #[serde(skip)]
    copies: Copies,
    /// The error that has stopped the script.
    #[serde(skip)]
    refusal: Option<LimitError>,
    /// The caller's name.
    user: String,
    grant: Grant,
    /// Whether the caller has the right to flush, which narrowing its grant must not give it.
    may_flush: bool,
    /// Whether the caller has the right to write.
    pub may_write: bool,
    /// Whether the script was called, or has declared itself, as read-only.
    pub is_read_only: bool,
    /// If the caller tracks its reads, the keys of the read-only commands so far.
    pub reads: Option<BTreeSet<Bytes>>,
    /// Where `SCRIPT LOAD` stores the source.
    pub script_store: ScriptStore,
}

/// The result of a script that has run to its end, to an error of its own, or to a refused command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Outcome {
    /// The reply, already encoded so that the gateway never decodes nested values from the interpreter.
    pub reply: Result<Bytes, LimitError>,
    /// The script's writes, messages and misses.
    pub effects: Effects,
    /// See [`Scope::reads`].
    pub reads: BTreeSet<Bytes>,
    /// See [`WriteBuffer::uses`].
    pub uses: BTreeSet<Bytes>,
    /// The buffer, which stays in the interpreter for the next script of the sequence.
    #[serde(skip)]
    buffer: WriteBuffer,
}

/// For the first scripts of a [`Batch`], in order: the outcome, or the reason why the script was aborted.
pub type Outcomes = Vec<Result<Outcome, LimitError>>;

/// Identifies a [`Batch`] until its outcomes are reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchId(pub u64);

/// Scripts that travel to an interpreter together.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Batch {
    /// The sources by hash. The calls travel without them, and so does a batch whose interpreter [has](Sources) them.
    sources: BTreeMap<Hash, Bytes>,
    /// Independent sequences of calls, each with the initial state of its keys. A call sees the writes of the earlier
    /// calls in its sequence.
    sequences: Vec<(WriteBuffer, Vec<Call>)>,
    /// What `WAIT` and `WAITAOF` report.
    pub copies: Copies,
    /// An allowance that the interpreter has even without a loan. It bounds what the process keeps between scripts.
    pub standing: Allowance,
    bytes: usize,
    #[serde(skip)]
    allowance: Option<Allowance>,
}

impl Batch {
    /// An empty batch whose optimistic transaction has reserved the memory of its interpreter.
    pub fn within(allowance: Allowance) -> Self {
        Self { allowance: Some(allowance), ..Self::default() }
    }

    /// In the bulk lane, the memory that is reserved for the interpreter until the batch's outcomes are reported.
    pub const fn allowance(&self) -> Option<Allowance> {
        self.allowance
    }

    /// Whether the batch is small enough to take further scripts.
    pub const fn has_room(&self) -> bool {
        self.bytes < BATCH_BYTES_MAX
    }

    /// Adds a sequence of as many of the calls as fit, and returns their number. The calls get their declared keys and
    /// the `undeclared` ones.
    ///
    /// The first call and its data must travel in any case, so they take no room from the further calls. Otherwise calls
    /// that share a large key would each need a batch, and each batch would carry that key again.
    pub fn add<'a>(
        &mut self,
        buffer: &WriteBuffer,
        undeclared: impl Iterator<Item = &'a Bytes>,
        mut calls: impl Iterator<Item = Call>,
    ) -> usize {
        let mut part = WriteBuffer::journaled(buffer.limits);
        let mut added = Vec::new();
        part.outbox = buffer.outbox.emptied();
        part.uses = buffer.uses.emptied();
        // These may be most of the keys, and a buffer takes keys fastest in ascending order.
        let undeclared_bytes: usize = undeclared.map(|key| part.borrow_key(buffer, key)).sum();
        let mut bytes_max = batch_bytes(&buffer.limits);
        while self.bytes < bytes_max
            && let Some(call) = calls.next()
        {
            let before = self.bytes;
            self.sources.entry(call.hash).or_insert_with(|| {
                self.bytes += call.source.len();
                call.source.clone()
            });
            self.bytes += call.keys.iter().map(|key| part.borrow_key(buffer, key)).sum::<usize>();
            self.bytes += size_of::<Call>() + size_of_words(&call.keys) + size_of_words(&call.arguments);
            if added.is_empty() {
                bytes_max += self.bytes - before;
            }
            added.push(call);
        }
        self.bytes += undeclared_bytes + part.borrow_listings(buffer);
        if buffer.limits.policy().runs_long_scripts {
            // The scripts of other optimistic transactions must not wait for these.
            self.bytes = self.bytes.max(BATCH_BYTES_MAX);
        }
        let count = added.len();
        self.sequences.push((part, added));
        count
    }

    /// Runs the scripts in order. It stops early once their outcomes are large, a script is aborted, or `run` returns
    /// `None`, which it must not do for the first script.
    pub fn run(self, mut run: impl FnMut(Call) -> Option<Result<Outcome, LimitError>>) -> Outcomes {
        let mut outcomes = Vec::new();
        let mut bytes = 0;
        for (mut buffer, calls) in self.sequences {
            let bytes_max = batch_bytes(&buffer.limits);
            for mut call in calls {
                call.source = self.sources.get(&call.hash).cloned().unwrap_or_default();
                buffer.seed = call.scope.seed;
                if buffer.limits.policy().runs_long_scripts {
                    call.scope.guesser.allow_for(buffer.read_bytes() + size_of_words(&call.arguments));
                }
                call.scope.buffer = buffer;
                call.scope.copies = self.copies;
                match (bytes < bytes_max).then_some(call).and_then(&mut run) {
                    Some(Ok(mut outcome)) => {
                        bytes += outcome.reply.as_ref().map_or(0, Bytes::len) + outcome.effects.bytes();
                        buffer = std::mem::take(&mut outcome.buffer);
                        outcomes.push(Ok(outcome));
                    }
                    // An aborted script's writes cannot be undone here, so the gateway sends the buffer again.
                    ended => {
                        outcomes.extend(ended);
                        return outcomes;
                    }
                }
            }
        }
        outcomes
    }
}

impl Scope {
    /// A scope without data, for a user with this grant.
    pub fn new(context: Context, user: &str, grant: &Grant) -> Self {
        Self {
            buffer: WriteBuffer::default(),
            context,
            seed: 0,
            guessing: Guessing::default(),
            quota: Quota::default(),
            guesser: Guesser::default(),
            copies: Copies::default(),
            refusal: None,
            user: user.to_owned(),
            grant: grant.clone(),
            may_flush: grant.may_flush(),
            may_write: grant.rights.write,
            is_read_only: false,
            reads: None,
            script_store: ScriptStore::Shared,
        }
    }

    /// Sets the databases that the script may use.
    pub(crate) const fn set_databases(&mut self, databases: Databases) {
        self.grant.databases = databases;
        self.context.databases = databases;
    }

    fn check_key(&self, database: Database, name: &[u8]) -> Result<(), Reply> {
        check_key(&self.user, &self.grant, Context { database, ..self.context }, name)
    }

    fn check_channel(&self, channel: &Topic) -> Result<(), Reply> {
        channel.check(&self.user, &self.grant)
    }

    fn may_list(&self, listing: &Listing) -> bool {
        let Grant { rights, databases, prefixes } = &self.grant;
        let is_granted = match listing.idle_name() {
            Some(name) => self.check_key(listing.database, name).is_ok(),
            None => databases.contains(listing.database) && listing.prefixes == *prefixes,
        };
        rights.read && is_granted
    }

    /// The limits of the script's lane.
    pub const fn limits(&self) -> &Limits {
        &self.buffer.limits
    }

    /// Whether the script must stop, because a command was refused or needs more data. Its reply will be discarded.
    pub const fn is_interrupted(&self) -> bool {
        self.buffer.misses.has_interrupted || self.refusal.is_some()
    }

    /// Whether the script may call commands that write.
    pub const fn writes(&self) -> bool {
        self.may_write && !self.is_read_only
    }

    /// Runs a command without reading on demand.
    pub fn call(&mut self, words: &[Bytes]) -> Reply {
        self.call_with(words, &|_| Supply::default())
    }

    /// Runs a command for the script. As with `redis.pcall`, an error is returned as a reply.
    pub fn call_with(&mut self, words: &[Bytes], supplier: &Supplier) -> Reply {
        let reply = self.try_call(words, supplier).unwrap_or_else(|error| error);
        if let Reply::Refused(error) = &reply {
            self.refusal = Some(error.of_whole_unit());
        }
        reply
    }

    fn try_call(&mut self, words: &[Bytes], supplier: &Supplier) -> Result<Reply, Reply> {
        let name = words
            .first()
            .ok_or(Reply::error("ERR Please specify at least one argument for this redis lib call"))?;
        let command = Command::of(words).map_err(|_| match Command::named(name) {
            Some(_) => Reply::error("ERR Wrong number of args calling Redis command from script"),
            None => {
                unsupported(words).unwrap_or(Reply::error("ERR Unknown Redis command called from script"))
            }
        })?;
        let op = match command.kind {
            _ if self.is_read_only && command.may_replicate() => {
                return Err(Reply::error("ERR Write commands are not allowed from read-only scripts."));
            }
            Kind::Data(definition) => {
                Op::parse(definition, words, Context { may_write: self.writes(), ..self.context })?
            }
            Kind::Alone(Alone::Flush) => Op::flush(words, self.context, &self.grant.prefixes)?,
            Kind::Alone(alone) if alone.is_listing() => {
                let database = self.context.check_database(self.context.database)?;
                let prefixes = self.grant.prefixes.clone();
                Op::List(Box::new(Listing { words: words.to_vec(), database, prefixes }))
            }
            Kind::Local(Local::Select) => {
                self.context.database = self.context.parse_selection(&words[1])?;
                return Ok(OK);
            }
            Kind::Local(local @ (Local::Echo | Local::Ping | Local::Time)) => {
                return stateless::answer(local, words, self.context.unix_ms);
            }
            Kind::Local(Local::Wait) => return self.copies.wait(words),
            Kind::Local(Local::WaitAof) => return self.copies.wait_for_disks(words, self.context.unix_ms),
            Kind::PubSub(PubSub::Inspect) if let Some(kind) = counted_kind(&words[1]) => {
                return self.count_subscribers(kind, &words[2..]);
            }
            _ if command.is_scriptable_in_redis() => {
                return Err(Limit::Unsupported.error(format!(
                    "ERR This Redis command is not allowed from script: send {} by itself",
                    command.name.to_uppercase()
                )));
            }
            _ => return Err(Reply::error("ERR This Redis command is not allowed from script")),
        };
        command.check_keys(words, |name| self.check_key(self.context.database, name))?;
        op.channel().map_or(Ok(()), |channel| self.check_channel(channel))?;
        if op.writes() && !self.may_write
            || op.reads() && !self.grant.rights.read
            || matches!(op, Op::Flush(_)) && !self.may_flush
        {
            return Err(Reply::error(format!(
                "NOPERM this user has no permissions to run the '{}' command",
                command.name
            )));
        }
        Ok(self.execute(&op, words, supplier))
    }

    /// `PUBSUB NUMSUB` or `SHARDNUMSUB`.
    fn count_subscribers(&mut self, kind: TopicKind, names: &[Bytes]) -> Result<Reply, Reply> {
        if !self.grant.rights.read {
            return Err(Reply::error("NOPERM this user has no permissions to run the 'pubsub' command"));
        }
        let mut pairs = Vec::new();
        for name in names {
            let channel = Topic::new(kind, name);
            self.check_channel(&channel)?;
            let count = self.buffer.outbox.subscribers(channel, self.context.publisher())?;
            pairs.extend([Reply::Bulk(name.clone()), Reply::count(count)]);
        }
        Ok(Reply::Array(pairs))
    }

    fn execute(&mut self, op: &Op, words: &[Bytes], supplier: &Supplier) -> Reply {
        let misses_before = self.buffer.misses.count;
        let reply = self.quota.execute(op, &mut self.buffer, supplier);
        if let Some(reads) = self.reads.as_mut().filter(|_| op.is_read_only()) {
            // The buffer's limits then bound these keys too. A missed key voids this run anyway.
            op.for_each_key(|key, _| reads.extend(self.buffer.has(key).then(|| key.clone())));
        }
        if self.buffer.misses.is_empty() {
            self.guesser.observe(self.guessing, words, &reply);
        }
        if self.buffer.misses.count == misses_before {
            return reply;
        }
        // The misses lie outside Lua's memory, and need their own bound.
        if self.buffer.misses.bytes() > self.buffer.limits.script_bytes {
            return self.buffer.interrupt();
        }
        match self.guesser.guess(self.guessing, words) {
            Guess::Stop => self.buffer.interrupt(),
            Guess::Keep => reply,
            Guess::Replace(reply) => {
                // The script continues, and `finish` marks its result as void.
                self.buffer.misses.has_interrupted = false;
                reply
            }
        }
    }

    /// Completes `SCRIPT LOAD` for a script that compiles, and returns the reply. The source is stored unless it is
    /// already there, or the caller may not write.
    pub fn load(&mut self, hash: Hash, source: Bytes) -> Reply {
        if self.writes()
            && let Err(error) = self.script_store.add(&mut self.buffer, hash, source)
        {
            return error;
        }
        Reply::bulk(hash.to_string())
    }

    /// Ends the script with this reply.
    pub fn finish(mut self, reply: &Reply, protocol: Protocol) -> Outcome {
        self.buffer.misses.has_interrupted |= self.guesser.has_imitated();
        let mut encoded = Vec::with_capacity(reply.size());
        reply.encode(protocol, &mut encoded);
        let reply = self.refusal.map_or(Ok(encoded.into()), Err);
        Outcome {
            reply,
            effects: self.buffer.take_effects(),
            reads: self.reads.unwrap_or_default(),
            uses: std::mem::take(&mut self.buffer.uses.keys),
            buffer: self.buffer,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::buffer::Entry;

    pub(crate) fn call(argument_bytes: usize) -> Call {
        let context = Context { value_limit: 1 << 20, may_write: true, ..Context::default() };
        let scope = Scope::new(context, "default", &Grant::unrestricted());
        let keys = vec!["k".into()];
        let arguments = vec![vec![0; argument_bytes].into()];
        Call {
            source: Bytes::new(),
            hash: Hash::of(b""),
            action: Action::Run,
            keys,
            arguments,
            protocol: Protocol::V2,
            scope,
            binding: None,
        }
    }

    #[test]
    fn limits_grow_with_the_input_up_to_a_maximum() {
        let limits = [1000, 1 << 20, 8 << 20]
            .map(call)
            .map(|call| (call.time_limit().as_millis(), call.memory_limit() >> 20));
        assert_eq!(limits, [(100, 32), (1124, 96), (1124, 96)]);
    }

    #[test]
    fn calls_that_share_a_large_key_share_a_batch_and_calls_with_their_own_do_not() {
        let mut buffer = WriteBuffer::default();
        let keys = ["a", "b", "c", "d"].map(Bytes::from);
        let entry = Entry { value: vec![0; 2 * BATCH_BYTES_MAX].into(), ..Entry::default() };
        for key in &keys {
            buffer.load_read(key, Some(entry.clone()), None, true);
        }
        let added = |keys: [&Bytes; 4]| {
            let calls = keys.map(|key| Call { keys: vec![key.clone()], ..call(0) });
            Batch::default().add(&buffer, std::iter::empty(), calls.into_iter())
        };
        assert_eq!(added([&keys[0]; 4]), 4);
        assert_eq!(added(keys.each_ref()), 2);
    }

    #[test]
    fn script_sees_only_the_writes_of_its_own_sequence() {
        let mut batch = Batch::default();
        for len in [2, 1] {
            batch.add(&WriteBuffer::default(), std::iter::empty(), std::iter::repeat_n(call(0), len));
        }
        let outcomes = batch.run(|Call { mut scope, protocol, .. }| {
            let reply = scope.call(&["incr".into(), "k".into()]);
            Some(Ok(scope.finish(&reply, protocol)))
        });
        let replies: Vec<Bytes> =
            outcomes.into_iter().map(|outcome| outcome.unwrap().reply.unwrap()).collect();
        assert_eq!(replies.concat(), b":1\r\n:2\r\n:1\r\n");
    }
}
