//! `load --db`: moves the records of one database into another.

use haystack_wire::database::Database;
use haystack_wire::internal::unacked_queue;
use haystack_wire::slot::slot_of;
use haystack_wire::unacked::ownerless_key;

use super::batch::{Content, Line};
use crate::code;
use crate::lines::{BadLine, Record};

/// Rewrites the keys of a load for the target database.
pub(super) struct Renumbering {
    target: Database,
    /// The database of the first record.
    source: Option<Database>,
}

impl Renumbering {
    pub(super) const fn new(target: Database) -> Self {
        Self { target, source: None }
    }

    /// Rewrites the keys of the next lines.
    ///
    /// # Errors
    /// If the input has a second database, whose keys could overwrite those of the first.
    pub(super) fn apply(&mut self, mut lines: Vec<Line>) -> Result<Vec<Line>, String> {
        for Line { number, content, .. } in &mut lines {
            let Content::Record(Record { key, .. }) = content else { continue };
            let queue = unacked_queue(key).map(|queue| key.slice_ref(queue));
            let named = queue.as_ref().unwrap_or(key);
            if queue.as_ref().is_some_and(|queue| slot_of(queue) != slot_of(key)) {
                let problem = "its elements cannot be redelivered, because its hash tag does not match its queue. Push \
                               them to the queue instead";
                *content = Content::Bad(BadLine::Other(problem.to_owned()));
            } else if let Some(database) = Database::showing(named).or_else(|| code::database_of(named)) {
                let source = *self.source.get_or_insert(database);
                if database != source {
                    return Err(format!(
                        "--db needs the records of one database, but line {number} is of database {} and earlier ones \
                         are of database {}. Omit --db, or export one database with `dump --db N`",
                        database.number(),
                        source.number()
                    ));
                }
                let moved = self.target.key(&named.slice(database.prefix().len()..));
                *key = if queue.is_some() { ownerless_key(key, &moved) } else { moved };
            }
        }
        Ok(lines)
    }
}
