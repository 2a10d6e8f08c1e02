//! Keeps a queue's unacknowledged deliveries consistent with the queue (daemon/commands/src/unacked.rs).

use std::collections::HashMap;

use bytes::Bytes;
use haystack_client::core::data::Request;
use haystack_client::core::data::cursor::{After, Cursor};
use haystack_client::{Connection, Error, Refusal, SlotRange};
use haystack_wire::database::UNACKED_PREFIX;
use haystack_wire::ids::Slot;
use haystack_wire::internal::unacked_queue;
use haystack_wire::message::data::{Action, Transaction};
use haystack_wire::message::rows::Type;
use haystack_wire::slot::slot_of;
use haystack_wire::unacked::{is_ownerless, ownerless_key};

use super::{Mode, Outcome, Pipe, Ttl, Writer};
use crate::collections::ask;
use crate::lines::Record;

/// The most memory for deliveries whose queues may still follow in the input.
const KEPT_BYTES_MAX: usize = 256 << 20;
const PAGE_BYTES: u32 = 64 << 10;

/// What to tell the operator after writing deliveries.
pub const JOBS_RETURN: &str = "jobs that workers had claimed return to their queues within 15 s";

/// The deliveries in a cluster whose gateways may be running.
#[derive(Default)]
pub(crate) struct Unacked {
    /// The partitions that were listed, and the keys of their deliveries by queue.
    listed: Vec<SlotRange>,
    existing: HashMap<Vec<u8>, Vec<Bytes>>,
    /// By queue, the deliveries that were written.
    written: HashMap<Vec<u8>, Vec<Record>>,
    written_bytes: usize,
    /// Whether a key of deliveries was written in full.
    pub(crate) has_written: bool,
}

impl Unacked {
    /// Like [`Writer::write`]. A queue that is replaced loses its old deliveries, and keeps those among the records.
    pub(super) fn write(
        &mut self,
        writer: &mut Writer,
        pipe: &mut impl Pipe,
        records: &[Record],
        ttl_ms: Ttl<'_>,
    ) -> Vec<Outcome> {
        // Afterwards, the same keys could already hold deliveries of the new elements.
        let mut replaced =
            records.iter().filter(|record| writer.mode == Mode::Overwrite && ends_queue(record));
        if let Err(error) = replaced.try_for_each(|record| self.delete_owned(pipe.connection(), &record.key))
        {
            let mut outcomes = vec![Outcome::NotSent; records.len()];
            outcomes[0] = Outcome::Failed(error);
            return outcomes;
        }
        let renamed: Option<Vec<_>> =
            records.iter().any(holds_unacked).then(|| records.iter().map(disowned).collect());
        let records = renamed.as_deref().unwrap_or(records);
        let is_stored = |outcome: &Outcome| matches!(outcome, Outcome::Written { .. } | Outcome::Drafted);
        let mut outcomes = writer.write_batch(pipe, records, ttl_ms);
        for (record, outcome) in records.iter().zip(&mut outcomes).filter(|(_, outcome)| is_stored(outcome)) {
            if let Some(queue) = unacked_queue(&record.key) {
                self.has_written |= holds_unacked(record) && record.is_last();
                self.written_bytes += record.memory();
                if self.written_bytes <= KEPT_BYTES_MAX {
                    self.written.entry(queue.to_vec()).or_default().push(record.clone());
                }
            } else if *outcome == (Outcome::Written { existed: true })
                // A gateway may have returned these deliveries' elements to the queue that was just replaced.
                && let Some(unacked) = self.written.remove(&record.key[..])
                && let Some(failed) = writer.write_batch(pipe, &unacked, ttl_ms).into_iter().find(|it| !is_stored(it))
            {
                *outcome = failed;
                break;
            }
        }
        outcomes
    }

    /// Deliveries without an owner stay, since the first part of a resumed load may have written them.
    fn delete_owned(&mut self, connection: &mut Connection, queue: &[u8]) -> Result<(), Error> {
        self.list(connection, slot_of(queue))?;
        delete(connection, self.existing.remove(queue).into_iter().flatten().filter(|key| !is_ownerless(key)))
    }

    /// Lists the deliveries in a slot's partition, unless that has been done.
    fn list(&mut self, connection: &mut Connection, slot: Slot) -> Result<(), Error> {
        if self.listed.iter().any(|slots| (slots.first..=slots.last).contains(&slot)) {
            return Ok(());
        }
        let Some(slots) = connection.map()?.partition_of(slot).map(|partition| partition.slots()) else {
            return Ok(());
        };
        let mut cursor = Cursor::<After>::new(slots);
        while let Some(range) = cursor.take_due(&connection.map()?) {
            let tag = range.tag();
            let query = range.typed_query(UNACKED_PREFIX.into(), PAGE_BYTES, false);
            let page = match range.read(ask(connection, Request::Query(query))) {
                // A key without the right to read may still write.
                Err(Error::Refused(Refusal::Forbidden | Refusal::Denied(_))) => break,
                page => page?,
            };
            // A string with such a name is a user's, from before the prefix was reserved.
            let keys =
                page.entries.iter().filter(|entry| entry.kind.is_some()).map(|entry| &entry.listed.key);
            for (key, queue) in keys.filter_map(|key| Some((key, unacked_queue(key)?))) {
                self.existing.entry(queue.to_vec()).or_default().push(key.clone());
            }
            if page.more {
                cursor.resume(tag);
            }
        }
        self.listed.push(slots);
        Ok(())
    }
}

pub(crate) fn delete(
    connection: &mut Connection,
    mut keys: impl Iterator<Item = Bytes>,
) -> Result<(), Error> {
    keys.try_for_each(|key| {
        ask(connection, Request::from(Transaction::single(key, Action::Delete))).map(drop)
    })
}

fn ends_queue(record: &Record) -> bool {
    record.is_last()
        && record.part.as_ref().is_some_and(|part| matches!(part.kind, Type::List | Type::SortedSet))
}

/// Below feature level 4, a user's string may have the name of a key of deliveries.
pub fn holds_unacked(record: &Record) -> bool {
    record.part.is_some() && unacked_queue(&record.key).is_some()
}

/// Takes deliveries from their gateway. If it still runs, it would renew their lease forever, and its own deliveries have
/// that key.
fn disowned(record: &Record) -> Record {
    let may_have_owner = |queue: &&[u8]| {
        holds_unacked(record) && !is_ownerless(&record.key) && slot_of(queue) == slot_of(&record.key)
    };
    match unacked_queue(&record.key).filter(may_have_owner) {
        Some(queue) => Record { key: ownerless_key(&record.key, queue), ..record.clone() },
        None => record.clone(),
    }
}
