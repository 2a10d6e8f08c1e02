//! `load --db`: moves the records of one database into another.

use haystack_wire::database::Database;
use haystack_wire::internal::claimed_queue;

use super::input::{Content, Line};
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
            if let Some(database) = Database::showing(key) {
                let source = *self.source.get_or_insert(database);
                if database != source {
                    return Err(format!(
                        "--db needs the records of one database, but line {number} is of database {} and earlier ones \
                         are of database {}. Omit --db, or export one database with `dump --db N`",
                        database.number(),
                        source.number()
                    ));
                }
                *key = self.target.key(&key.slice(database.prefix().len()..));
            } else if claimed_queue(key).is_some_and(|queue| Database::split(queue).0 != self.target) {
                let problem = "its elements would be redelivered to a queue in another database. Push them to the \
                               new queue, or omit --db";
                *content = Content::Bad(BadLine::Other(problem.to_owned()));
            }
        }
        Ok(lines)
    }
}
