//! The passes of an import over one database of one server.

mod mirror;
mod verify;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use haystack_client::{BlockingClient, Connection};
use haystack_wire::database::Database;
use haystack_wire::message::data::TTL_MAX_MS;

use super::super::meter::Meter;
use super::digest::{Digest, difference};
use super::keys::{Batch, Reader};
use super::report::{Cause, Report};
use super::source::{Presence, Server, Shard};
use crate::clock::now;
use crate::collections::reader;
use crate::collections::spool::Spool;
use crate::collections::writer::{Mode, Outcome, Writer};
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::lines::Record;
use crate::signals::stop_after_cleanup;

/// A copied key expires later than its original by the time that its write took, which can include a change of leader.
const EXPIRY_TOLERANCE_MS: u64 = 5000;

pub(super) struct Transfer<'a> {
    context: &'a Context,
    connection: Connection,
    /// Lists and deletes the cluster's keys.
    client: BlockingClient,
    writer: Writer,
    value_limit: usize,
    start: Instant,
    interrupted: Arc<AtomicBool>,
    meter: Meter,
    /// The bytes read from the source, which show progress within a large collection.
    read_bytes: u64,
    pub(super) report: Report,
}

impl<'a> Transfer<'a> {
    pub(super) fn new(mode: Mode, value_limit: usize, context: &'a Context) -> Result<Self, Failure> {
        Ok(Self {
            context,
            connection: context.open()?,
            client: context.client()?,
            writer: Writer::new(mode),
            value_limit,
            start: now(),
            interrupted: stop_after_cleanup()?,
            meter: Meter::new(),
            read_bytes: 0,
            report: Report::default(),
        })
    }

    pub(super) fn finish(mut self, stop: Option<Failure>) -> Report {
        self.writer.discard_drafts(&mut self.connection);
        self.report.elapsed = self.elapsed();
        self.report.stop = stop;
        self.report
    }

    /// Copies all keys, and returns their names for [`Self::find_deleted`].
    pub(super) fn copy(&mut self, shard: &Shard<'_>, database: Database) -> Result<Spool, Failure> {
        let (reader, mut spool) = (self.reader(database), Spool::new());
        shard.connect()?.scan(|server, names| {
            let mut kept = Vec::new();
            reader.read(server, &names, |batch| self.write(&reader, batch, &mut kept))?;
            // A draft remains if its key vanished, or has an element that is too large.
            self.writer.discard_drafts(&mut self.connection);
            self.compare(server, database, kept, Cause::Conflict)?;
            let names = names.into_iter().map(|name| Record::string(name, Bytes::new()));
            spool.push(names).map_err(|error| self.context.failure(&error, false))
        })?;
        Ok(spool)
    }

    /// Reports the copied keys that the source has deleted since, which [`Self::verify`] would take for extra keys.
    pub(super) fn find_deleted(
        &mut self,
        shard: &Shard<'_>,
        database: Database,
        names: Spool,
    ) -> Result<(), Failure> {
        let (mut server, context) = (shard.connect()?, self.context);
        let failed = |error| context.failure(&error, false);
        for batch in names.batches().map_err(failed)? {
            let mut names =
                server.look_up(batch.map_err(failed)?.into_iter().map(|record| record.key).collect())?;
            names.retain(|(_, presence)| *presence != Presence::Present);
            let missing = names.into_iter().map(|(name, _)| name).collect();
            self.compare(&mut server, database, missing, Cause::Changed)?;
        }
        Ok(())
    }

    fn elapsed(&self) -> Duration {
        now() - self.start
    }

    const fn reader(&self, database: Database) -> Reader {
        Reader { database, value_limit: self.value_limit, origin: self.start }
    }

    /// Writes a batch, and adds the names of the keys that existed already to `kept`.
    fn write(
        &mut self,
        reader: &Reader,
        Batch { records, mut problems }: Batch,
        kept: &mut Vec<Bytes>,
    ) -> Result<(), Failure> {
        self.progress(&records)?;
        let remaining =
            |record: &Record| Some(record.ttl_ms?.saturating_sub(reader.elapsed_ms()).clamp(1, TTL_MAX_MS));
        let (outcomes, mut stop) = (self.writer.write(&mut self.connection, &records, &remaining), None);
        for (Record { key, .. }, outcome) in records.into_iter().zip(outcomes) {
            match outcome {
                Outcome::Written { existed } => {
                    self.report.copied += 1;
                    self.report.overwritten += u64::from(existed);
                }
                Outcome::Kept => {
                    self.report.kept += 1;
                    kept.push(name_of(&key));
                }
                Outcome::Drafted | Outcome::Skipped | Outcome::NotSent => {}
                Outcome::Invalid(reason) => problems.push((key, Cause::Changed.with(reason))),
                Outcome::Oversized(error) => problems.push((key, Cause::TooLarge.with(error.to_string()))),
                Outcome::Failed(error) => stop = stop.or(Some(error)),
                Outcome::Unknown(error) => stop = Some(error),
            }
        }
        problems.into_iter().for_each(|(key, problem)| self.report.add(reader.database, &key, problem));
        stop.map_or(Ok(()), |error| Err(self.context.failure(&error, true)))
    }

    /// Reads keys from both sides, reports those that differ with `cause`, and returns the number of equal ones.
    fn compare(
        &mut self,
        server: &mut Server,
        database: Database,
        mut names: Vec<Bytes>,
        cause: Cause,
    ) -> Result<u64, Failure> {
        let (source, mut equal) = (self.reader(database), 0);
        let [mut originals, mut copies]: [HashMap<Bytes, Digest>; 2] = Default::default();
        names.retain(|name| !self.report.has_failed(database, name));
        let begun_ms = source.elapsed_ms();
        source.read(server, &names, |Batch { records, problems }| {
            problems.into_iter().for_each(|(key, problem)| self.report.add(database, &key, problem));
            records.iter().for_each(|record| originals.entry(record.key.clone()).or_default().add(record));
            self.progress(&records)
        })?;
        names.retain(|name| !self.report.has_failed(database, name));
        let keys: Vec<Bytes> = names.iter().map(|name| database.key(name)).collect();
        let read = reader::read(&mut self.connection, &keys, &mut |mut record, _| {
            record.ttl_ms = record.ttl_ms.map(|ms| ms + source.elapsed_ms());
            copies.entry(record.key.to_vec().into()).or_default().add(&record);
            Ok(())
        });
        read.map_err(|error| error.failure(self.context))?;
        let now_ms = source.elapsed_ms();
        for key in &keys {
            match difference(
                originals.get(key),
                copies.get(key),
                now_ms,
                EXPIRY_TOLERANCE_MS + now_ms - begun_ms,
            ) {
                Some(detail) => self.report.add(database, key, cause.with(detail)),
                None => equal += u64::from(originals.contains_key(key) && copies.contains_key(key)),
            }
        }
        Ok(equal)
    }

    /// Shows the progress after `records` were read. Fails once a signal has arrived.
    fn progress(&mut self, records: &[Record]) -> Result<(), Failure> {
        self.read_bytes += records.iter().map(Record::bytes).sum::<usize>() as u64;
        let Report { total, copied, kept, verified, .. } = self.report;
        self.meter.show(|| {
            let read = crate::units::about(self.read_bytes);
            format!(
                "of about {total} keys, copied {copied}, kept {kept} and verified {verified}; read {read}"
            )
        });
        if self.interrupted.load(Ordering::Relaxed) {
            Err(Failure::new(Exit::No, "interrupted"))
        } else {
            Ok(())
        }
    }
}

/// A stored key without its database's prefix.
fn name_of(key: &Bytes) -> Bytes {
    key.slice_ref(Database::split(key).1)
}
