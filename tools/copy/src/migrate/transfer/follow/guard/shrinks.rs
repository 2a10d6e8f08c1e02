//! Tells which changes in the cluster are *shrinks*: log entries that remove expired fields from a hash.
//!
//! A watcher sees a shrink as a write or a deletion. Only the feed of expiries shows that no client has made it.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use haystack_client::{Connection, Error, Version};
use haystack_wire::message::data::{Event, EventKind, Feed};

use super::super::super::super::history::History;
use crate::clock::Limit;

/// How often the feed is read while nothing needs it. It keeps its entries several times as long.
const READ_PERIOD: Duration = Duration::from_millis(100);

/// A shrink of one key.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Shrink {
    pub(super) key: Bytes,
    pub(super) version: Version,
    /// Whether the hash has lost its last field.
    pub(super) is_final: bool,
}

pub(super) struct Shrinks {
    feed: History,
    next_read: Limit,
    /// The shrinks that the guard's history had not passed at the previous check.
    pub(super) recent: HashSet<Shrink>,
}

impl Shrinks {
    pub(super) fn begin(connection: &mut Connection) -> Result<Self, Error> {
        let feed = History::of_expiries(connection)?;
        Ok(Self { feed, next_read: Limit::of(READ_PERIOD), recent: HashSet::new() })
    }

    /// Adds the shrinks of the selected keys up to the present, if they are needed or the feed has rested. A shrink that the
    /// feed has dropped counts as another client's write, which errs on the safe side.
    pub(super) fn read(
        &mut self,
        connection: &mut Connection,
        are_needed: bool,
        is_selected: impl Fn(&[u8]) -> bool,
    ) -> Result<(), Error> {
        if !are_needed && !self.next_read.left().is_zero() {
            return Ok(());
        }
        self.next_read = Limit::of(READ_PERIOD);
        let add = |Event { key, version, kind }| {
            if let EventKind::Put(payload) = kind
                && is_selected(&key)
            {
                let is_final = payload == Feed::LAST_FIELDS_EXPIRED;
                self.recent.insert(Shrink { key: key.to_vec().into(), version, is_final });
            }
        };
        self.feed.read(connection, add).map(drop)
    }

    /// Whether a change is one of the recent shrinks.
    pub(super) fn explains(&self, Event { key, version, kind }: &Event) -> bool {
        let is_final = *kind == EventKind::Deleted;
        self.recent.contains(&Shrink { key: key.clone(), version: *version, is_final })
    }
}
