//! Decides whose unacknowledged deliveries a restore without `--overwrite` brings back (daemon/commands/src/unacked.rs).

use std::collections::HashSet;

use bytes::Bytes;
use haystack_client::core::data::Request;
use haystack_client::{Connection, Error};
use haystack_wire::internal::unacked_queue;
use haystack_wire::message::data::{Action, Expiry, Transaction};
use xxhash_rust::xxh3::xxh3_64;

use crate::collections::{ask, reader};
use crate::writer::draft::temporary_key;

/// How long an interrupted restore can be resumed with its deliveries.
const MARKER_TTL_MS: u64 = 7 * 24 * 3600 * 1000;

/// The queues that have deliveries in the backup.
#[derive(Default)]
pub(super) struct Queues {
    absent: HashSet<Bytes>,
    kept: HashSet<Bytes>,
    /// The queues that were not among the backup's records so far.
    unseen: HashSet<Bytes>,
    markers: Vec<Bytes>,
}

impl Queues {
    /// Marks the absent queues before they are written, so that a later run can tell them from live queues.
    pub(super) fn mark(connection: &mut Connection, backup: &[u8], queues: &[Bytes]) -> Result<Self, Error> {
        let marker = |queue: &Bytes| temporary_key(queue, xxh3_64(&[backup, &queue[..]].concat()));
        let markers = Vec::from_iter(queues.iter().map(marker));
        let unmarked: HashSet<_> = reader::absent(connection, &markers)?.into_iter().collect();
        let mut this =
            Self { absent: reader::absent(connection, queues)?.into_iter().collect(), ..Self::default() };
        this.unseen.extend(queues.iter().cloned());
        for (queue, marker) in queues.iter().zip(markers) {
            if this.absent.contains(queue) {
                let put = Action::Put { value: Bytes::new(), expiry: Expiry::After(MARKER_TTL_MS) };
                ask(connection, Request::from(Transaction::single(marker.clone(), put)))?;
            } else if unmarked.contains(&marker) {
                this.kept.insert(queue.clone());
                continue;
            }
            this.markers.push(marker);
        }
        Ok(this)
    }

    /// Notes a key that was kept. Another client may have created it after the check.
    pub(super) fn note_kept(&mut self, key: &Bytes) {
        self.unseen.remove(key);
        self.kept.extend(self.absent.take(key));
    }

    /// Notes a key that was written. Workers may have emptied it after the check.
    pub(super) fn note_written(&mut self, key: &Bytes) {
        self.kept.remove(key);
    }

    /// Whether a key holds deliveries from a queue that was kept.
    pub(super) fn skips(&self, key: &[u8]) -> bool {
        unacked_queue(key).is_some_and(|queue| self.kept.contains(queue))
    }

    /// Whether the backup has nothing but deliveries of a kept queue. All other records must have been written.
    pub(super) fn has_only_unacked(&self, queue: &[u8]) -> bool {
        self.unseen.contains(queue)
    }

    /// Deletes the markers. All deliveries must have been written.
    pub(super) fn unmark(self, connection: &mut Connection) -> Result<(), Error> {
        crate::writer::unacked::delete(connection, self.markers.into_iter())
    }
}
