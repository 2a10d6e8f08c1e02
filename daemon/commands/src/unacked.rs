//! The steps that put popped elements back, and the unacknowledged deliveries that redelivery stores.
//!
//! With redelivery, a pop also stores its element as an *unacknowledged delivery*, so that the element can return to its
//! queue if the client or the gateway dies.
//!
//! # Format
//!
//! A gateway's deliveries from a queue are the rows of a list, whose key is `{haystack.claims.TAG}GATEWAY` followed by
//! the queue's key. The five letters of `TAG` put the list into the queue's slot, so a delivery adds no partition to a
//! pop. `GATEWAY` is 16 random hexadecimal digits, chosen at each start.
//!
//! A row's subkey is a 64-bit number that the gateway never reuses. Its value begins with 1 for a list's front, 2 for its
//! back, or 3 and a score of 8 bytes. A varint with the queue's time to live in milliseconds, or 0, and the element
//! follow. New rows store 0 there, because the list has its queue's expiry.
//!
//! # A full store
//!
//! A full partition admits a delivery's small overhead if the same commit shrinks other keys. A participant of a
//! transaction cannot see that, so a refused pop runs again on the one key that had an element.
//!
//! # Restored deliveries
//!
//! The gateway of a restored delivery may still run, and would renew its lease forever. `haystackctl restore` and
//! `load` therefore replace `GATEWAY` with six zeros and a hash, except in a full restore into another cluster.
//!
//! `restore --prefix` writes deliveries after all queues. Without `--overwrite`, it skips the deliveries from a queue
//! that exists, and its JSON counts them as `kept`. It first writes a temporary marker key for each absent queue that
//! has deliveries, and deletes the markers when it is complete. If an interrupted restore is repeated within 7 days, the
//! marked queues still get their deliveries. An element may then return twice.

use std::sync::Arc;

use bytes::Bytes;
use haystack_wire::codec::{Reader, put_varint};
use haystack_wire::internal::unacked_queue;
use haystack_wire::layout::list::Pushes;
use haystack_wire::layout::names;
use haystack_wire::layout::sorted_set::Scored;
use haystack_wire::message::data::Expiry;
use haystack_wire::message::rows::{End, Index, Row, Select, Type};
use serde::{Deserialize, Serialize};

use crate::buffer::{Need, WriteBuffer};
use crate::context::Context;
use crate::family::{Access, Definition, Internal, Prefetch, Request, command};
use crate::op::Op;
use crate::protocol::{OK, Reply};

/// The queue whose deliveries a key holds.
pub fn queue_of(unacked_key: &Bytes) -> Option<Bytes> {
    unacked_queue(unacked_key).map(|queue| unacked_key.slice_ref(queue))
}

/// Where an element was before its pop.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Source {
    /// This end of a list.
    List(End),
    /// The member had this score.
    SortedSet(f64),
}

/// A popped element, with all that is needed to put it back.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Element {
    /// Where to put it back.
    pub source: Source,
    /// The key's time to live at the pop. The key gets it again if the element's return has to create the key.
    pub ttl_ms: Option<u64>,
    /// The list's element, or the sorted set's member.
    pub value: Bytes,
}

impl Element {
    /// The memory that the element takes.
    pub const fn bytes(&self) -> usize {
        size_of::<Self>() + self.value.len()
    }

    /// The value of the element's delivery. This format is stored.
    fn encode(&self) -> Bytes {
        let mut header = match self.source {
            Source::List(End::Front) => vec![1],
            Source::List(End::Back) => vec![2],
            Source::SortedSet(score) => [&[3][..], &score.to_be_bytes()].concat(),
        };
        put_varint(&mut header, self.ttl_ms.map_or(0, |ms| ms.max(1)));
        [&header[..], &self.value].concat().into()
    }

    fn decode(delivery: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(delivery);
        let source = match reader.u8("source").ok()? {
            1 => Source::List(End::Front),
            2 => Source::List(End::Back),
            3 => Source::SortedSet(f64::from_be_bytes(reader.array("score").ok()?)),
            _ => return None,
        };
        let ttl_ms = Some(reader.varint("ttl").ok()?).filter(|ms| *ms > 0);
        Some(Self { source, ttl_ms, value: delivery.slice_ref(reader.rest()) })
    }

    /// Puts the element back, and returns whether it did. It does not if the key has been replaced by another type,
    /// which would have deleted the element too, or if the member has been added again.
    fn put_back(self, buffer: &mut WriteBuffer, key: &Bytes) -> bool {
        let is_new = buffer.get(key).is_none();
        match self.source {
            Source::List(end) => {
                let Ok(mut list) = buffer.collection(key.clone(), Type::List) else { return false };
                let mut pushes = Pushes::decode(list.metadata());
                list.push(end, Row { subkey: pushes.next(end), value: self.value });
                list.set_metadata(pushes.encode());
            }
            Source::SortedSet(score) => {
                let Ok(mut set) = buffer.collection(key.clone(), Type::SortedSet) else { return false };
                let subkey = names::subkey(&self.value);
                let scored = Scored { member: self.value, score };
                if set.get(Index::Names, &subkey).is_some() {
                    return false;
                }
                set.insert(Index::Names, Row { subkey, value: scored.name_value() });
                set.insert(Index::Order, scored.order_row());
            }
        }
        if let Some(ms) = self.ttl_ms.filter(|_| is_new) {
            buffer.expire(key, Expiry::After(ms));
        }
        true
    }
}

fn subkey(delivery: u64) -> Bytes {
    Bytes::copy_from_slice(&delivery.to_be_bytes())
}

/// Stores one delivery per element, with consecutive numbers that have never been used. The deliveries expire with their
/// queue.
pub(crate) fn store_unacked(buffer: &mut WriteBuffer, key: &Bytes, first: u64, elements: &[Element]) {
    let Ok(mut unacked) = buffer.collection(key.clone(), Type::List) else { return };
    unacked.set_metadata(Pushes::default().encode());
    for (delivery, element) in (first..=u64::MAX).zip(elements) {
        // A time to live in the row would outlast a later `PERSIST`.
        let value = Element { ttl_ms: None, ..element.clone() }.encode();
        unacked.insert(Index::Order, Row { subkey: subkey(delivery), value });
    }
    buffer.expire(
        key,
        elements.first().and_then(|element| element.ttl_ms).map_or(Expiry::Never, Expiry::After),
    );
}

/// What to do about one popped element.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Task {
    /// Puts back an element that is not stored as a delivery. This is the only task that must not be repeated.
    PutBack(Element),
    /// Removes the delivery with this number.
    Clear(u64),
    /// Removes the delivery with this number, and puts its element back.
    Requeue(u64),
}

/// An internal step that does the tasks of one queue, and renews the delivery lease for the rest. It replies with the
/// number of elements that it put back, and the number of deliveries that remain.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Settle {
    /// The stored key from which the elements were popped.
    pub queue: Bytes,
    /// With redelivery, the key that holds their deliveries.
    pub unacked_key: Option<Bytes>,
    /// What to do with the queue's popped elements.
    pub tasks: Vec<Task>,
    /// How many of the newest deliveries to requeue, because their gateway's delivery lease has expired.
    pub orphans: u64,
}

static SETTLE: Definition = command("haystack.settle", 1, Access::ReadWrite, Prefetch::Head, |_, _| Ok(OK));

impl Settle {
    /// The operation that performs the tasks in one commit.
    pub fn into_op(self, context: Context) -> Op {
        let keys = [&self.queue].into_iter().chain(&self.unacked_key).cloned().collect();
        Op::Family(Arc::new(Request::internal(&SETTLE, keys, context, self)))
    }

    /// Removes the settled deliveries, and adds the elements to put back. Returns the number of remaining deliveries.
    fn take_unacked(&self, buffer: &mut WriteBuffer, elements: &mut Vec<Element>) -> Result<u64, Reply> {
        let Some(key) = &self.unacked_key else { return Ok(0) };
        let ttl_ms = buffer.get(key).and_then(|entry| entry.ttl_ms);
        let decode = |delivery: &Bytes| {
            Element::decode(delivery).map(|it| Element { ttl_ms: ttl_ms.or(it.ttl_ms), ..it })
        };
        let mut unacked = buffer.collection(key.clone(), Type::List)?;
        let orphans =
            unacked.range(Index::Order, unacked.len().saturating_sub(self.orphans)..unacked.len())?;
        for Row { subkey, value } in orphans.into_iter().rev() {
            unacked.remove(Index::Order, subkey);
            elements.extend(decode(&value));
        }
        for task in &self.tasks {
            if let Task::Clear(delivery) | Task::Requeue(delivery) = *task
                && let Some(value) = unacked.take(Index::Order, subkey(delivery))
            {
                elements.extend(decode(&value).filter(|_| matches!(task, Task::Requeue(_))));
            }
        }
        if unacked.exists() {
            // Any write gives the key a new version, which renews the delivery lease.
            unacked.set_metadata(Pushes::default().encode());
        }
        Ok(unacked.len())
    }
}

impl Internal for Settle {
    fn run(&self, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
        let unstored =
            |task: &Task| if let Task::PutBack(element) = task { Some(element.clone()) } else { None };
        let mut elements = self.tasks.iter().filter_map(unstored).collect();
        let remaining = self.take_unacked(buffer, &mut elements)?;
        let returned =
            elements.into_iter().map(|element| i64::from(element.put_back(buffer, &self.queue))).sum();
        Ok(Reply::Array(vec![Reply::Integer(returned), Reply::count(remaining)]))
    }

    fn prefetch(&self, need: &mut Need) {
        for task in &self.tasks {
            if let Task::Clear(delivery) | Task::Requeue(delivery) = *task {
                need.select(Select::Row { index: Index::Order, subkey: subkey(delivery) }, 0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unacked_deliveries_keep_their_stored_format() {
        for (source, ttl_ms, bytes) in [
            (Source::List(End::Front), None, &b"\x01\x00job"[..]),
            (Source::List(End::Back), Some(9), b"\x02\x09job"),
            (Source::SortedSet(2.0), None, b"\x03\x40\0\0\0\0\0\0\0\0job"),
        ] {
            let element = Element { source, ttl_ms, value: "job".into() };
            assert_eq!(element.encode(), bytes);
            assert_eq!(Element::decode(&bytes.into()), Some(element));
        }
    }
}
