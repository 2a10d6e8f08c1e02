//! Finds when the fields of hashes expire. That takes one more pipeline for each batch of pages, unless the server counts no
//! hash with deadlines.

use std::collections::HashSet;

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::layout::hash::Field;
use haystack_wire::layout::part::Part;
use haystack_wire::message::data::Expiry;
use haystack_wire::message::rows::Type;
use redis::{Cmd, Value};

use super::super::reply::decode;
use super::super::report::{Cause, Problem};
use super::super::server::{Server, command};
use super::super::survey::Sample;
use super::expiry::{Lifetime, run_with_clock};
use super::{Batch, Reader, Reading};
use crate::failure::Failure;

/// Whether fields expire among some keys whose lengths have been read. A deadline that is set later is a write, which the
/// verification or the feed of changes finds like any other.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FieldExpiry {
    Unused,
    /// No field has a deadline, but one may have expired since its hash told its length.
    Past,
    Possible,
}

impl FieldExpiry {
    pub(super) fn ask(server: &mut Server, keys: &[Reading]) -> Result<Self, Failure> {
        let Some(hash) = keys.iter().find(|key| key.kind == Some(Type::Hash)) else {
            return Ok(Self::Unused);
        };
        if !server.has_field_expiry(&hash.name)? {
            return Ok(Self::Unused);
        }
        let sample = Sample::ask(server)?;
        // The earlier count precedes these lengths.
        let earlier = std::mem::replace(&mut server.expired_fields, sample.expired_fields);
        Ok(match sample.sizes.get(&server.database).and_then(|size| size.shrinking) {
            Some(0) if sample.expired_fields == earlier => Self::Unused,
            Some(0) => Self::Past,
            _ => Self::Possible,
        })
    }
}

impl Reader {
    /// Gives the hashes of a batch their deadlines. A hash whose deadlines are unreadable leaves the batch.
    pub(super) fn find_deadlines(&self, server: &mut Server, batch: &mut Batch) -> Result<(), Failure> {
        let parts = batch.records.iter_mut().filter_map(|it| Some((&it.key, it.part.as_deref_mut()?)));
        let hashes =
            Vec::from_iter(parts.filter(|(_, part)| part.kind == Type::Hash && !part.rows.is_empty()));
        if hashes.is_empty() {
            return Ok(());
        }
        let commands = |verb| hashes.iter().map(move |(key, part)| ask(verb, key, part));
        let (replies, clock_ms) = match run_with_clock(server, commands("HPEXPIRETIME"))? {
            Some((replies, clock_ms)) => (replies, Some(clock_ms)),
            None => (server.run(commands("HPTTL"))?, None),
        };
        let lifetime = self.lifetimes(clock_ms);
        // A field that has gone since its page was read must not become permanent, so it expires now.
        let gone = Expiry::After(self.elapsed_ms());
        let expiry =
            |number| lifetime(number).map_or(gone, |Lifetime { ttl_ms, date }| Expiry::of(ttl_ms, date));
        let mut unreadable = HashSet::new();
        for ((key, part), reply) in hashes.into_iter().zip(replies) {
            if let Err(problem) = add_deadlines(part, reply, expiry) {
                unreadable.insert(key.clone());
                batch.problems.push((key.clone(), problem));
            }
        }
        batch.records.retain(|record| !unreadable.contains(&record.key));
        Ok(())
    }
}

fn ask(verb: &str, key: &Bytes, part: &Part) -> Cmd {
    let mut command = command(verb, Database::split(key).1, &["FIELDS", &part.rows.len().to_string()]);
    for row in &part.rows {
        command.arg(&Field::from_row(row).name[..]);
    }
    command
}

/// Handles the reply to [`ask`].
fn add_deadlines(part: &mut Part, reply: Value, expiry: impl Fn(i64) -> Expiry) -> Result<(), Problem> {
    let numbers: Vec<i64> = decode(reply)?;
    if numbers.len() != part.rows.len() {
        return Err(Cause::Changed.with("Redis did not return the deadlines of all its fields"));
    }
    let expiries = part.rows.iter().zip(numbers.into_iter().map(expiry));
    let deadlines = expiries.filter(|(_, expiry)| *expiry != Expiry::Never);
    part.deadlines = deadlines.map(|(row, expiry)| (row.subkey.clone(), expiry)).collect();
    Ok(())
}
