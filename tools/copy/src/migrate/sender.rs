//! Writes keys to one database of Redis. Each key appears atomically.
//!
//! An error does not undo a Redis transaction. A collection is therefore built as a draft, and is renamed only after all
//! replies have been checked.

use std::time::Instant;

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::message::data::{Date, Expiry};
use redis::{Cmd, InfoDict, ServerError, Value, cmd};

use super::encode::{Draft, fails_if_repeated};
use super::server::{Features, Server, command, error_text};
use crate::clock::{now, unix_ms};
use crate::collections::random;
use crate::failure::Failure;
use crate::lines::Record;
use crate::writer::Mode;

/// Whole keys are collected up to this memory.
const QUEUE_BYTES: usize = 1 << 20;
/// Redis needs at most this many times the memory of a record, including its buffers.
const MEMORY_FACTOR: u64 = 8;

/// What became of a key.
pub(super) enum Sent {
    Written,
    /// Another client has created the key meanwhile.
    Kept,
    Rejected(String),
    /// The key has fields with deadlines, which the server does not support.
    LacksFieldExpiry,
    /// The key was not written, for a reason that is not specific to it.
    Failed(Failure),
}

/// A key that is being written.
struct Key {
    name: Bytes,
    /// In Unix time.
    deadline_ms: Option<u64>,
    /// `None` for a string.
    draft: Option<Draft>,
    /// Set once the key has failed.
    failure: Option<Sent>,
}

pub(super) struct Sender {
    pub(super) server: Server,
    mode: Mode,
    features: Features,
    /// `None` until a record needs it.
    has_field_expiry: Option<bool>,
    /// The time from which the records' times to live count, and the server's clock at that time.
    origin: Instant,
    origin_unix_ms: u64,
    next_id: u64,
    /// Whole keys that have not been sent.
    queue: Vec<Record>,
    queue_bytes: usize,
    /// The collection that lacks its last part.
    open: Option<Key>,
    /// The names and outcomes of the finished keys.
    pub(super) finished: Vec<(Bytes, Sent)>,
    /// Whether a key may have been written although it is not among those.
    pub(super) is_uncertain: bool,
}

impl Sender {
    pub(super) fn new(mut server: Server, mode: Mode, origin: Instant) -> Result<Self, Failure> {
        let before = now();
        let reply = server.run([cmd("TIME")])?.remove(0);
        let elapsed = (before - origin) + (now() - before) / 2;
        let time = redis::from_redis_value::<(u64, u64)>(reply);
        let micros =
            time.ok().and_then(|(seconds, micros)| seconds.checked_mul(1_000_000)?.checked_add(micros));
        let micros = micros.unwrap_or_else(|| unix_ms() * 1000);
        Ok(Self {
            features: server.features(),
            has_field_expiry: None,
            server,
            mode,
            origin,
            origin_unix_ms: micros.saturating_sub(elapsed.as_micros() as u64).div_ceil(1000),
            next_id: random().map_err(|error| Failure::usage(error.to_string()))?,
            queue: Vec::new(),
            queue_bytes: 0,
            open: None,
            finished: Vec::new(),
            is_uncertain: false,
        })
    }

    /// Writes a record, now or in a later call. The parts of a collection must be consecutive.
    pub(super) fn push(&mut self, record: Record) -> Result<(), Failure> {
        let is_unsupported = record.has_deadlines() && !self.has_field_expiry(&record)?;
        let Some(part) = record.part.as_ref().filter(|part| !part.is_whole() || is_unsupported) else {
            self.queue_bytes += record.memory();
            self.queue.push(record);
            return if self.queue_bytes >= QUEUE_BYTES { self.flush() } else { Ok(()) };
        };
        self.check_room(record.memory())?;
        let mut key = self.open.take().unwrap_or_else(|| self.key(&record));
        key.deadline_ms = self.deadline_ms(&record);
        if is_unsupported {
            key.failure.get_or_insert(Sent::LacksFieldExpiry);
        }
        let transactions =
            key.draft.as_mut().map(|draft| draft.add(part, |it| self.date_of(it))).unwrap_or_default();
        // Each transaction has its own pipeline, so that only the latest one can be repeated.
        let result = transactions.into_iter().try_for_each(|transaction| {
            if key.failure.is_none() {
                key.check(self.transact(vec![transaction])?.remove(0));
            }
            Ok(())
        });
        if result.is_ok() && (part.is_last || matches!(key.failure, Some(Sent::Failed(_)))) {
            return self.publish(vec![key]);
        }
        self.open = Some(key);
        result
    }

    /// Writes the collected keys.
    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        let records = std::mem::take(&mut self.queue);
        let bytes = std::mem::take(&mut self.queue_bytes);
        self.check_room(bytes)?;
        let mut keys = Vec::from_iter(records.iter().map(|record| self.key(record)));
        let transactions =
            keys.iter_mut().zip(&records).map(|(key, record)| match (&mut key.draft, &record.part) {
                (Some(draft), Some(part)) => draft.add(part, |it| self.date_of(it)).remove(0),
                _ => vec![self.set(key, &record.value)],
            });
        let transactions = transactions.collect();
        self.is_uncertain = true;
        let replies = self.transact(transactions)?;
        let mut drafted = Vec::new();
        for (mut key, reply) in keys.into_iter().zip(replies) {
            if key.draft.is_some() {
                key.check(reply);
                drafted.push(key);
                continue;
            }
            // After a repetition, the key that `NX` finds is most likely our own.
            let is_kept = |reply| reply == Value::Nil && !self.server.has_resent;
            let sent = reply.map(|reply| if is_kept(reply) { Sent::Kept } else { Sent::Written });
            self.finished.push((key.name, sent.unwrap_or_else(|failure| failure)));
        }
        self.publish(drafted)
    }

    /// Deletes the draft of an unfinished collection. If that fails, the draft expires.
    pub(super) fn discard(&mut self) {
        let draft = self.open.take().and_then(|key| key.draft).filter(|_| self.server.is_connected());
        drop(self.server.run(draft.map(|draft| command("UNLINK", &draft.name, &[]))));
    }

    fn key(&mut self, record: &Record) -> Key {
        let name = Bytes::copy_from_slice(Database::split(&record.key).1);
        self.next_id = self.next_id.wrapping_add(1);
        let draft =
            record.part.as_ref().map(|part| Draft::new(&name, self.next_id, part.kind, self.features));
        Key { name, deadline_ms: self.deadline_ms(record), draft, failure: None }
    }

    fn deadline_ms(&self, record: &Record) -> Option<u64> {
        self.date_of(Expiry::of(record.ttl_ms, record.date))
    }

    /// The server's Unix time at which a key or field expires.
    fn date_of(&self, expiry: Expiry) -> Option<u64> {
        expiry.new_ttl_ms().map(|ms| expiry.date().map_or(self.origin_unix_ms + ms, Date::get))
    }

    fn has_field_expiry(&mut self, record: &Record) -> Result<bool, Failure> {
        if self.has_field_expiry.is_none() {
            self.has_field_expiry = Some(self.server.has_field_expiry(Database::split(&record.key).1)?);
        }
        Ok(self.has_field_expiry == Some(true))
    }

    fn set(&self, key: &Key, value: &[u8]) -> Cmd {
        let mut set = command("SET", &key.name, &[]);
        set.arg(value).arg((self.mode == Mode::Keep).then_some("NX")).arg(key.deadline_ms.map(|ms| {
            if self.features.has_absolute_expiry {
                ("PXAT", ms)
            } else {
                (
                    "PX",
                    ms.saturating_sub(self.origin_unix_ms + (now() - self.origin).as_millis() as u64).max(1),
                )
            }
        }));
        set
    }

    /// Gives complete drafts their names and expiry, and deletes the others.
    fn publish(&mut self, keys: Vec<Key>) -> Result<(), Failure> {
        let mut complete = Vec::new();
        let mut transactions = Vec::new();
        let mut garbage = Vec::new();
        for Key { name, deadline_ms, draft, failure } in keys {
            let Some(draft) = draft else { continue };
            let unmark = draft.unmark();
            let expires = deadline_ms.is_some() || draft.has_deadlines;
            let draft = draft.name;
            if let Some(failure) = failure {
                garbage.push(draft);
                self.finished.push((name, failure));
                continue;
            }
            let mut rename =
                command(if self.mode == Mode::Keep { "RENAMENX" } else { "RENAME" }, &draft, &[]);
            rename.arg(&name[..]);
            let expire = match deadline_ms {
                Some(ms) => command("PEXPIREAT", &draft, &[&ms.to_string()]),
                None => command("PERSIST", &draft, &[]),
            };
            transactions
                .push(unmark.into_iter().chain([expire, rename, command("UNLINK", &draft, &[])]).collect());
            complete.push((name, draft, expires));
        }
        self.is_uncertain = !complete.is_empty();
        for ((name, draft, expires), reply) in complete.into_iter().zip(self.transact(transactions)?) {
            let sent = match reply {
                // The draft remained to be deleted.
                Ok(Value::Int(1)) => Sent::Kept,
                Ok(_) => Sent::Written,
                // The first run has renamed the draft, or the time of the key or of all its fields is up.
                // The verification finds any other cause.
                Err(Sent::Rejected(why))
                    if why.starts_with("ERR ") && (self.server.has_resent || expires) =>
                {
                    Sent::Written
                }
                Err(failure) => {
                    garbage.push(draft);
                    failure
                }
            };
            self.finished.push((name, sent));
        }
        self.is_uncertain = false;
        self.server.run(garbage.iter().map(|draft| command("UNLINK", draft, &[]))).map(drop)
    }

    /// Runs transactions in one pipeline, and returns the last reply or the first error of each.
    fn transact(&mut self, mut transactions: Vec<Vec<Cmd>>) -> Result<Vec<Result<Value, Sent>>, Failure> {
        for commands in transactions.iter_mut().filter(|commands| commands.len() > 1) {
            commands.insert(0, cmd("MULTI"));
            commands.push(cmd("EXEC"));
        }
        let shapes = Vec::from_iter(transactions.iter().map(|it| (it.len(), fails_if_repeated(it))));
        let mut replies = self.server.run(transactions.into_iter().flatten())?.into_iter();
        let result = |(count, fails_if_repeated)| {
            let is_repetition = |error: &ServerError| {
                fails_if_repeated && self.server.has_resent && matches!(error.code(), "ERR" | "BUSYGROUP")
            };
            let mut own = Vec::from_iter(replies.by_ref().take(count));
            if let Some(Value::Array(executed)) = own.pop_if(|last| matches!(last, Value::Array(_))) {
                own.extend(executed);
            }
            let error = own.iter().find_map(|reply| match reply {
                Value::ServerError(error) if !is_repetition(error) => Some(self.classify(error)),
                _ => None,
            });
            error.map_or(Ok(own.pop().unwrap_or(Value::Nil)), Err)
        };
        Ok(shapes.into_iter().map(result).collect())
    }

    fn classify(&self, error: &ServerError) -> Sent {
        match error.code() {
            "OOM" | "MISCONF" | "NOREPLICAS" => {
                Sent::Failed(self.server.endpoint.failure(&error.clone().into()))
            }
            _ => Sent::Rejected(error_text(error)),
        }
    }

    /// Fails if Redis might evict other keys to store records with this memory.
    fn check_room(&mut self, bytes: usize) -> Result<(), Failure> {
        let evicts = self.server.fact::<String>("maxmemory_policy").is_some_and(|it| it != "noeviction");
        let Some(limit @ 1..) = self.server.fact::<u64>("maxmemory").filter(|_| evicts && bytes > 0) else {
            return Ok(());
        };
        let used: u64 =
            self.server.query::<InfoDict>(cmd("INFO").arg("memory"))?.get("used_memory").unwrap_or(0);
        if used + MEMORY_FACTOR * bytes as u64 <= limit {
            return Ok(());
        }
        Err(self.server.endpoint.refusal(
            "it is nearly full, and would evict keys. Raise its `maxmemory`, or set `maxmemory-policy noeviction`",
        ))
    }
}

impl Key {
    /// Notes the result of the transaction that added the draft's latest part.
    fn check(&mut self, reply: Result<Value, Sent>) {
        let expected = self.draft.as_ref().map_or(0, Draft::expected_reply);
        self.failure = match reply {
            Ok(found) if found == Value::Int(expected as i64) => None,
            Ok(_) => Some(Sent::Rejected("its temporary key was changed or evicted".to_owned())),
            Err(failure) => Some(failure),
        };
    }
}
