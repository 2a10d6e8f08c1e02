//! One attempt of a blocking command (docs/internals/redis.md#blocking-commands).
//!
//! The families define these commands as they run in a transaction, where they return nil instead of waiting. An
//! [`Attempt`] runs that definition, and records what the gateway needs to make the client wait.
//!
//! If the outcome of an attempt's commit is unknown, the connection resolves its ticket. It then sends the recorded
//! reply, or tries again.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::layout::stream::Metadata;
use haystack_wire::message::rows::{End, Type};
use serde::{Deserialize, Serialize};

use crate::buffer::{Need, WriteBuffer};
use crate::context::{Context, timeout};
use crate::families::stream::read::{self, ReadOptions};
use crate::family::{Internal, Keys, Request};
use crate::locked::Locked;
use crate::op::Op;
use crate::protocol::Reply;
use crate::unacked::{Element, Source, store_unacked};

/// A longer timeout counts as none.
const TIMEOUT_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

/// A command that waits if its keys have nothing for it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "Arc<Request>", into = "Arc<Request>")]
pub struct Blocking {
    /// The command as the client sent it.
    pub request: Arc<Request>,
    /// The type that the command waits for.
    pub kind: Type,
    /// The positions of the words that name the awaited keys.
    names: Range<usize>,
    /// The end from which the command removes elements, unless it only reads or moves them.
    pub pops: Option<End>,
    /// The consumer group that `XREADGROUP` reads from.
    pub group: Option<Bytes>,
    /// How long the client waits, or `None` for no limit.
    pub timeout: Option<Duration>,
}

impl From<Blocking> for Arc<Request> {
    fn from(command: Blocking) -> Self {
        command.request
    }
}

impl TryFrom<Arc<Request>> for Blocking {
    type Error = &'static str;

    fn try_from(request: Arc<Request>) -> Result<Self, Self::Error> {
        Self::of(&request).ok_or("not a blocking command")
    }
}

impl Blocking {
    /// Returns `None` for other commands, and for some invalid ones, which report their errors when they run.
    pub fn of(request: &Arc<Request>) -> Option<Self> {
        let words = &request.words;
        let last = request.words.len() - 1;
        let names = || request.definition.keys.positions(words)[0].clone();
        let seconds = |at: usize| timeout(&words[at]).ok();
        let end = |front: &[u8]| {
            words
                .get(names().end)
                .map(|word| if word.eq_ignore_ascii_case(front) { End::Front } else { End::Back })
        };
        let mut group = None;
        let (kind, names, pops, timeout) = match request.definition.name {
            "blpop" => (Type::List, names(), Some(End::Front), seconds(last)?),
            "brpop" => (Type::List, names(), Some(End::Back), seconds(last)?),
            "blmpop" => (Type::List, names(), end(b"left"), seconds(1)?),
            "blmove" | "brpoplpush" => (Type::List, 1..2, None, seconds(last)?),
            "bzpopmin" => (Type::SortedSet, names(), Some(End::Front), seconds(last)?),
            "bzpopmax" => (Type::SortedSet, names(), Some(End::Back), seconds(last)?),
            "bzmpop" => (Type::SortedSet, names(), end(b"min"), seconds(1)?),
            "xread" | "xreadgroup" => {
                let options = ReadOptions::parse(words).ok()?;
                let timeout = Some(options.block?).filter(|timeout| !timeout.is_zero());
                group = options.member.map(|[group, _]| Bytes::copy_from_slice(group));
                (Type::Stream, options.keys, None, timeout)
            }
            _ => return None,
        };
        let timeout = timeout.filter(|timeout| *timeout < TIMEOUT_MAX);
        (!names.is_empty()).then(|| Self { request: Arc::clone(request), kind, names, pops, group, timeout })
    }

    /// The stored keys that the command waits for.
    pub fn keys(&self) -> &[Bytes] {
        &self.request.keys[..self.names.len()]
    }

    /// Whether the command takes nothing from other clients, as `XREAD` does.
    pub fn only_reads(&self) -> bool {
        self.kind == Type::Stream && self.group.is_none()
    }

    /// Gives a group's next attempt the present time, which its deliveries record.
    pub fn set_time(&mut self, unix_ms: u64) {
        let Request { definition, ref words, context, .. } = *self.request;
        if self.group.is_some() && context.unix_ms != unix_ms {
            self.request = Arc::new(Request::new(definition, words, Context { unix_ms, ..context }));
        }
    }

    fn with_words(&self, words: &[Bytes]) -> Request {
        Request::new(self.request.definition, words, self.request.context)
    }

    /// Prepares the command for waiting after its first attempt. `$` and `+` become the ID that this attempt saw, and the words
    /// are copied, so that they do not keep the connection's input buffer alive.
    pub fn fix(&mut self, last_ids: &[String]) {
        let mut words: Vec<_> = self.request.words.iter().map(|word| Bytes::copy_from_slice(word)).collect();
        for (word, id) in words[self.names.end..]
            .iter_mut()
            .zip(last_ids)
            .filter(|(word, _)| **word == "$" || **word == "+")
        {
            *word = id.clone().into();
        }
        self.request = Arc::new(self.with_words(&words));
    }

    /// The command without the keys that do not hold its type. The key at index `first` is the first that does.
    fn without_other_types(&self, buffer: &WriteBuffer, first: usize) -> Arc<Request> {
        if self.kind != Type::Stream {
            return self.narrowed(first).request;
        }
        let mut words = self.request.words.clone();
        let names_and_ids = words.split_off(self.names.start).into_iter().zip(self.keys().iter().cycle());
        words.extend(names_and_ids.filter(|(_, key)| self.matches(buffer, key)).map(|(word, _)| word));
        Arc::new(self.with_words(&words))
    }

    /// A pop that uses only its key with this index.
    pub fn narrowed(&self, at: usize) -> Self {
        let mut words = self.request.words.clone();
        let first = self.names.start;
        words.splice(self.names.clone(), [self.request.words[first + at].clone()]);
        if let Keys::Counted(count) = self.request.definition.keys {
            words[count] = "1".into();
        }
        Self { request: Arc::new(self.with_words(&words)), names: first..first + 1, ..self.clone() }
    }

    fn matches(&self, buffer: &WriteBuffer, key: &Bytes) -> bool {
        buffer.get(key).is_some_and(|entry| entry.kind == Some(self.kind))
    }
}

/// The state of an awaited key after an attempt.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct KeyState {
    /// The number of elements of the awaited type, or of the entries that a group has yet to deliver. If the group is gone,
    /// it is the maximum, since all its consumers must learn that.
    pub len: u64,
    /// The log position of the key's last write, unless the key is absent or that write is not committed.
    pub token: Option<u64>,
}

/// The result of an attempt's latest evaluation. It counts only if the attempt's optimistic transaction succeeds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Findings {
    /// The reply, unless the client must wait.
    pub reply: Option<Reply>,
    /// Whether the keys had nothing for the command, so that nil would be a true reply.
    pub is_empty: bool,
    /// The state in which the attempt found each key.
    pub states: Vec<KeyState>,
    /// For `XREAD`, the last ID of each stream.
    pub last_ids: Vec<String>,
    /// The index of the key from which elements were removed, and those elements.
    pub popped: Option<(usize, Vec<Element>)>,
}

/// The state that an attempt shares with its connection.
#[derive(Debug, Default)]
pub struct Progress {
    /// Whether further evaluations must have no effect.
    pub is_cancelled: bool,
    /// The findings outlive the optimistic transaction, so a commit of unknown outcome can still be answered once it is
    /// resolved.
    pub findings: Findings,
}

/// One try of a blocking command, which itself never waits.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attempt {
    /// The command to try.
    pub command: Blocking,
    /// Whether the client has waited already. As in Redis, it then ignores keys of other types.
    pub has_waited: bool,
    /// The indexes of the keys whose elements belong to clients that have waited longer.
    pub reserved: Vec<usize>,
    /// With redelivery, the key that stores the unacknowledged deliveries for each awaited key.
    pub unacked_keys: Vec<Bytes>,
    /// The number of the first unacknowledged delivery that the attempt may store.
    pub first_delivery: u64,
    /// Shared with the connection that waits.
    #[serde(skip)]
    pub progress: Locked<Progress>,
}

/// Adds the elements in the part of a pop's reply that follows the key's name.
fn add_elements(replies: &[Reply], end: End, ttl_ms: Option<u64>, elements: &mut Vec<Element>) {
    for reply in replies {
        match (reply, elements.last_mut()) {
            (Reply::Bulk(value), _) => {
                elements.push(Element { source: Source::List(end), ttl_ms, value: value.clone() })
            }
            (Reply::Double(score), Some(member)) => member.source = Source::SortedSet(*score),
            (Reply::Array(inner), _) => add_elements(inner, end, ttl_ms, elements),
            _ => {}
        }
    }
}

impl Attempt {
    /// Whether only the attempt's findings tell how many unacknowledged deliveries to requeue if its outcome is forgotten.
    pub fn may_deliver_several(&self) -> bool {
        !self.unacked_keys.is_empty() && matches!(self.command.request.definition.keys, Keys::Counted(_))
    }

    /// The operation that runs this attempt on the command's keys and delivery keys.
    pub fn into_op(self) -> Op {
        let Request { definition, context, ref keys, .. } = *self.command.request;
        let keys = [&keys[..], &self.unacked_keys].concat();
        Op::Family(Arc::new(Request::internal(definition, keys, context, self)))
    }

    fn evaluate(&self, buffer: &mut WriteBuffer) -> Findings {
        let command = &self.command;
        let keys = self.command.keys();
        let first = keys.iter().position(|key| command.matches(buffer, key));
        let has_other_type =
            keys.iter().any(|key| buffer.get(key).is_some() && !command.matches(buffer, key));
        let ttl_ms = first.and_then(|at| buffer.get(&keys[at])?.ttl_ms);
        let result = match first {
            _ if command.group.is_some() => read::read_group(&command.request, buffer, !self.has_waited),
            Some(first) if self.reserved.contains(&first) && !has_other_type => return Findings::default(),
            Some(first) if self.has_waited && has_other_type => {
                command.without_other_types(buffer, first).run(buffer)
            }
            None if self.has_waited => Ok(Reply::NilArray),
            _ => command.request.run(buffer),
        };
        let reply = result.unwrap_or_else(|error| error);
        let mut popped = None;
        if let (Reply::Array(items), Some(end), Some(first)) = (&reply, command.pops, first) {
            let (_, elements) = popped.insert((first, Vec::new()));
            add_elements(items.get(1..).unwrap_or_default(), end, ttl_ms, elements);
            if let Some(key) = self.unacked_keys.get(first) {
                store_unacked(buffer, key, self.first_delivery, elements);
            }
        }
        let is_empty = matches!(reply, Reply::Nil | Reply::NilArray);
        Findings { reply: (!is_empty).then_some(reply), is_empty, popped, ..Findings::default() }
    }
}

impl Internal for Attempt {
    fn run(&self, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
        let Progress { is_cancelled, findings } = &mut *self.progress.write();
        *findings = if *is_cancelled { Findings::default() } else { self.evaluate(buffer) };
        for key in self.command.keys() {
            // No stored version is at position 0, so a query for it reports even a key that has been deleted since.
            let token =
                buffer.get(key).and_then(|entry| entry.token.or(self.command.group.as_ref().map(|_| 0)));
            let mut collection = buffer.collection(key.clone(), self.command.kind).ok();
            let len = match (&self.command.group, &mut collection) {
                (None, collection) => collection.as_ref().map_or(0, |it| it.len()),
                (Some(group), Some(stream)) => {
                    read::backlog(stream, group).ok().flatten().unwrap_or(u64::MAX)
                }
                (Some(_), None) => u64::MAX,
            };
            findings.states.push(KeyState { len, token });
            if self.command.only_reads() && findings.is_empty {
                let metadata = collection.map(|stream| Metadata::decode(stream.metadata()));
                findings.last_ids.push(metadata.unwrap_or_default().last_id.to_string());
            }
        }
        // The optimistic transaction counts this copy of the reply towards its memory limit.
        Ok(findings.reply.clone().unwrap_or(Reply::Nil))
    }

    fn prefetch(&self, need: &mut Need) {
        if self.command.group.is_some() {
            self.command.request.prefetch(need);
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::table::{Command, Kind};

    #[test]
    fn a_narrowed_pop_names_its_key_only_once() {
        let words = |text: &'static str| text.split(' ').map(Bytes::from).collect::<Vec<_>>();
        for (full, expected) in
            [("blpop a b c 0", "blpop b 0"), ("bzmpop 0 3 a b c max count 2", "bzmpop 0 1 b max count 2")]
        {
            let context = Context::default();
            let command = Command::of(&words(full)).unwrap();
            let Kind::Data(definition) = command.kind else { panic!("{full}") };
            let Ok(Op::Family(request)) = Op::parse(definition, &words(full), context) else {
                panic!("{full}")
            };
            let narrowed = Blocking::of(&request).unwrap().narrowed(1);
            assert_eq!(narrowed.request.words, words(expected));
            assert_eq!(narrowed.keys(), ["b"]);
        }
    }
}
