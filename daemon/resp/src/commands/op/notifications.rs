//! Derives keyspace notifications from a command and the keys that it has changed.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::message::data::Expiry;
use haystack_wire::message::rows::Type;

use super::{Deadline, Op};
use crate::commands::family::Request;
use crate::commands::view::View;
use crate::protocol::reply::Reply;
use crate::protocol::words::lowercase;

/// The letter of an event's class, and its name.
type Event = (u8, &'static str);

const DEL: Event = (b'g', "del");
const EXPIRE: Event = (b'g', "expire");
const SET: Event = (b'$', "set");

/// The event of a family's command has the command's name, and the class of its first letter, unless it is listed here.
const RENAMED: &[(&str, Event)] = &[
    ("bitfield setbit", (b'$', "setbit")),
    ("bitop", SET),
    ("blpop", (b'l', "lpop")),
    ("brpop rpop", (b'l', "rpop")),
    ("bzpopmax", (b'z', "zpopmax")),
    ("bzpopmin", (b'z', "zpopmin")),
    ("hmset hsetnx", (b'h', "hset")),
    ("lpushx", (b'l', "lpush")),
    ("rpush rpushx", (b'l', "rpush")),
    ("sort", (b'l', "sortstore")),
    ("zincrby", (b'z', "zincr")),
];

struct Notifier<'a> {
    view: &'a mut View,
    /// The changed keys that have had no event yet, each with whether it existed before the command.
    changed: BTreeMap<Bytes, bool>,
}

impl Op {
    pub(super) fn execute_and_notify(&self, view: &mut View) -> Reply {
        let entries_before = self.stream_len(view);
        view.outbox.changed = Some(BTreeMap::new());
        let reply = self.execute_silently(view);
        let changed = view.outbox.changed.take().unwrap_or_default();
        if !changed.is_empty() {
            let has_trimmed = entries_before.is_some() && self.stream_len(view) <= entries_before;
            Notifier { view, changed }.notify(self, has_trimmed);
        }
        reply
    }

    /// For `XADD`, the length of its stream.
    fn stream_len(&self, view: &mut View) -> Option<u64> {
        let Self::Family(request) = self else { return None };
        let key = request.keys.first().filter(|_| request.definition.name == "xadd")?;
        Some(view.collection(key.clone(), Type::Stream).ok()?.len())
    }
}

impl Notifier<'_> {
    /// Reports these events if the key has changed, and also that the command has created or emptied the key.
    fn edit(&mut self, key: &Bytes, events: &[Event]) {
        let Some(existed) = self.changed.remove(key) else { return };
        let exists = self.view.get(key).is_some();
        let (new, del) = ((exists && !existed).then_some((b'n', "new")), (existed && !exists).then_some(DEL));
        for (class, name) in new.into_iter().chain(events.iter().copied()).chain(del) {
            self.view.notify(key, class, name);
        }
    }

    /// Like [`Self::edit`], for a command that reports only `del` if it leaves no key.
    fn replace(&mut self, key: &Bytes, events: &[Event]) {
        self.edit(key, if self.view.get(key).is_some() { events } else { &[] });
    }

    fn rename(&mut self, from: &Bytes, to: &Bytes, names: [&'static str; 2]) {
        self.view.notify(to, b'n', "new");
        self.view.notify(from, b'g', names[0]);
        self.view.notify(to, b'g', names[1]);
    }

    fn notify(mut self, op: &Op, has_trimmed: bool) {
        let events: &[Event] = match op {
            Op::Set { deadline: Deadline::Set(Expiry::After(_)), .. } => &[SET, EXPIRE],
            Op::Set { .. } | Op::MultiSet { .. } => &[SET],
            Op::Persist(_) | Op::GetExpire(_, Deadline::Set(Expiry::Never)) => &[(b'g', "persist")],
            Op::Expire { .. } | Op::GetExpire(..) => &[EXPIRE],
            Op::Increment(..) => &[(b'$', "incrby")],
            Op::IncrementFloat(..) => &[(b'$', "incrbyfloat")],
            Op::Splice { offset: None, .. } => &[(b'$', "append")],
            Op::Splice { .. } => &[(b'$', "setrange")],
            Op::Copy { .. } => &[(b'g', "copy_to")],
            Op::Rename { from, to, .. } => return self.rename(from, to, ["rename_from", "rename_to"]),
            Op::Family(_) if has_trimmed => &[(b't', "xadd"), (b't', "xtrim")],
            Op::Family(request) => {
                return request.command().into_iter().for_each(|it| self.notify_family(it));
            }
            _ => &[],
        };
        op.for_each_key(|key, _| self.replace(key, events));
    }

    fn notify_family(&mut self, Request { definition, words, keys, .. }: &Request) {
        // The last of these words in a request, which no key can follow.
        let last_of = |options: [&[u8]; 2]| {
            words.iter().rev().find_map(|word| options.iter().position(|it| word.eq_ignore_ascii_case(it)))
        };
        let is_left = |at: usize| words[at].eq_ignore_ascii_case(b"left");
        let mut zadd_options = words
            .iter()
            .skip(2)
            .take_while(|word| matches!(&*lowercase(word), b"nx" | b"xx" | b"gt" | b"lt" | b"ch" | b"incr"));
        let event = match definition.name {
            "rpoplpush" | "brpoplpush" => return self.move_element(keys, false, true),
            "lmove" | "blmove" => return self.move_element(keys, is_left(3), is_left(4)),
            "move" => {
                let to = self.changed.keys().find(|key| **key != keys[0]).cloned();
                return to.into_iter().for_each(|to| self.rename(&keys[0], &to, ["move_from", "move_to"]));
            }
            "smove" => {
                self.edit(&keys[0], &[(b's', "srem")]);
                (b's', "sadd")
            }
            "lmpop" | "blmpop" => (b'l', ["lpop", "rpop"][last_of([b"left", b"right"]).unwrap_or(0)]),
            "zmpop" | "bzmpop" => (b'z', ["zpopmin", "zpopmax"][last_of([b"min", b"max"]).unwrap_or(0)]),
            "zadd" if zadd_options.any(|word| word.eq_ignore_ascii_case(b"incr")) => (b'z', "zincr"),
            name if name.starts_with('x') => (b't', name),
            name => RENAMED
                .iter()
                .find(|(commands, _)| commands.split(' ').any(|command| command == name))
                .map_or((name.as_bytes()[0], name), |(_, event)| *event),
        };
        for key in keys {
            if event == SET || event.1.ends_with("store") {
                self.replace(key, &[event])
            } else {
                self.edit(key, &[event])
            }
        }
    }

    fn move_element(&mut self, keys: &[Bytes], pops_left: bool, pushes_left: bool) {
        let push = (b'l', if pushes_left { "lpush" } else { "rpush" });
        let pop = (b'l', if pops_left { "lpop" } else { "rpop" });
        if keys[0] == keys[1] {
            return self.edit(&keys[0], &[push, pop]);
        }
        self.edit(&keys[1], &[push]);
        self.edit(&keys[0], &[pop]);
    }
}
