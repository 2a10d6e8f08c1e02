//! The copies that clients keep with `HAYSTACK.CHANGES`.

use bytes::Bytes;
use haystack_resp::Reply;
use haystack_wire::database::Database;

use crate::check::Violation;
use crate::check::mirrors::{Mirror, PREFIX};
use crate::redis::replies::unexpected;

/// A watcher's copy, and the cursor with which it continues.
#[derive(Debug)]
pub(crate) struct Watcher {
    pub(crate) database: Database,
    pub(crate) cursor: String,
    pub(crate) mirror: Mirror,
    /// The number of replies that the copy has taken.
    pub(crate) replies: u64,
}

impl Watcher {
    pub(crate) fn new(database: Database, now: u64) -> Self {
        Self {
            database,
            cursor: "0".to_owned(),
            mirror: Mirror::new(database.key(&PREFIX.into()), now),
            replies: 0,
        }
    }

    /// Applies one event, and returns its name.
    pub(crate) fn apply(&mut self, event: &Reply) -> Result<&'static str, Violation> {
        let Reply::Array(fields) = event else { return Err(unexpected(event)) };
        let [Reply::Bulk(name), key, value] = &fields[..] else { return Err(unexpected(event)) };
        match (&name[..], key, value) {
            (b"put", Reply::Bulk(key), Reply::Bulk(value)) => {
                self.mirror.apply(self.database.key(key), Some(value.clone()));
            }
            (b"put", Reply::Bulk(key), Reply::Nil) => {
                self.mirror.apply(self.database.key(key), Some(Bytes::new()))
            }
            (b"delete" | b"expire", Reply::Bulk(key), Reply::Nil) => {
                self.mirror.apply(self.database.key(key), None)
            }
            (b"synced", Reply::Nil, Reply::Nil) => return self.mirror.sync().map(|()| "mirrors_synced"),
            _ => return Err(unexpected(event)),
        }
        Ok("changes_read")
    }
}
