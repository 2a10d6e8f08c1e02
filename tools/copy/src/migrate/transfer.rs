//! What the passes of an import and of an export share.

mod compare;
mod compatibility;
mod export;
mod filter;
mod follow;
mod import;
mod libraries;
mod locks;
mod mirror;
mod scripts;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use haystack_client::{BlockingClient, Connection, Entry, ListOptions};
use haystack_wire::database::Database;

use super::databases::Size;
use super::direction::Direction;
use super::evictions::ClusterEvictions;
use super::keys::Reader;
use super::remote::Shard;
use super::report::Report;
use super::{Migration, history};
use crate::clock::{now, unix_ms};
use crate::collections::reader::{self, ReadError, Visit};
use crate::collections::spool::Spool;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::lines::Record;
use crate::meter::Meter;
use crate::signals::has_stop_signal;
use crate::writer::{Mode, Writer};
pub(super) use follow::Follower;

/// The number of the cluster's keys that are looked up in Redis at once.
const LOOKUP_KEYS: usize = 2048;

pub(super) struct Transfer<'a> {
    context: &'a Context,
    direction: Direction,
    mode: Mode,
    /// The cluster's database, if it has another number than Redis's.
    database: Option<Database>,
    prefix: &'a [u8],
    /// Whether the operator vouches that the source's other clients do not write.
    ignores_clients: bool,
    connection: Connection,
    /// Lists and deletes the cluster's keys.
    client: BlockingClient,
    writer: Writer,
    evictions: ClusterEvictions,
    value_limit: usize,
    start: Instant,
    meter: Meter,
    /// What the meter shows instead of the counts.
    status: Option<String>,
    /// The bytes that were read, which show progress within a large collection.
    read_bytes: u64,
    /// The differences between both sides that the operator has been told of.
    warnings: BTreeSet<String>,
    /// The function libraries that an import has copied so far.
    libraries: BTreeSet<String>,
    pub(super) report: Report,
}

impl<'a> Transfer<'a> {
    pub(super) fn new(
        direction: Direction,
        asked: &'a Migration,
        value_limit: usize,
        context: &'a Context,
    ) -> Result<Self, Failure> {
        let mode = if asked.overwrite || asked.mirror || asked.follow { Mode::Overwrite } else { Mode::Keep };
        Ok(Self {
            context,
            direction,
            mode,
            database: asked.db,
            prefix: asked.prefix.as_deref().unwrap_or_default().as_encoded_bytes(),
            ignores_clients: asked.ignore_clients,
            connection: context.open()?,
            client: context.client()?,
            writer: Writer::new(mode),
            evictions: ClusterEvictions::begin(context)?,
            value_limit,
            start: now(),
            meter: Meter::new(),
            status: None,
            read_bytes: 0,
            warnings: BTreeSet::new(),
            libraries: BTreeSet::new(),
            report: Report::new(direction, asked.mirror),
        })
    }

    pub(super) fn finish(mut self, stop: Option<Failure>) -> Report {
        self.writer.discard_drafts(&mut self.connection);
        self.report.elapsed = self.elapsed();
        self.report.stop = stop;
        self.report
    }

    fn elapsed(&self) -> Duration {
        now() - self.start
    }

    const fn reader(&self, database: Database) -> Reader {
        Reader { database, value_limit: self.value_limit, origin: self.start, skips_entries: false }
    }

    /// Pairs Redis's databases with the cluster's, where there is one.
    fn paired<'s>(&self, shards: &'s [Shard<'s>]) -> Vec<(&'s Shard<'s>, Database)> {
        shards
            .iter()
            .filter_map(|shard| Some((shard, self.database.or(Database::new(shard.number))?)))
            .collect()
    }

    /// Whether Redis has a selected key in a database that exists. Some servers do not count their keys.
    fn has_keys(&self, shard: &Shard<'_>) -> Result<bool, Failure> {
        let mut has_keys = shard.keys > 0 && self.prefix.is_empty();
        if !has_keys {
            shard.connect()?.scan(|_, names| {
                has_keys |= names.iter().any(|name| name.starts_with(self.prefix));
                Ok(())
            })?;
        }
        Ok(has_keys)
    }

    fn remember(&self, spool: &mut Spool, names: impl IntoIterator<Item = Bytes>) -> Result<(), Failure> {
        let names = names.into_iter().map(|name| Record::string(name, Bytes::new()));
        spool.push(names).map_err(|error| self.context.failure(&error, false))
    }

    /// Reads the names back that [`Self::remember`] has stored, in the same batches.
    fn recall(
        &self,
        spool: Spool,
    ) -> Result<impl Iterator<Item = Result<Vec<Bytes>, Failure>> + use<'a>, Failure> {
        let context = self.context;
        let failed = move |error| context.failure(&error, false);
        let names = |records: Vec<Record>| Vec::from_iter(records.into_iter().map(|record| record.key));
        Ok(spool.batches().map_err(failed)?.map(move |batch| batch.map(names).map_err(failed)))
    }

    /// The prefix of a database's selected keys in the cluster.
    fn stored_prefix(&self, database: Database) -> Bytes {
        [database.prefix(), self.prefix].concat().into()
    }

    /// Passes the cluster's keys that belong to `shard` to `visit`, in batches. Internal keys are left out.
    fn list_cluster(
        &mut self,
        shard: &Shard<'_>,
        database: Database,
        mut visit: impl FnMut(&mut Self, Vec<Entry>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut list = self.client.list_with(ListOptions::prefix(self.stored_prefix(database)).keys_only());
        loop {
            self.progress(&[])?;
            let entries: Result<Vec<_>, _> = list.by_ref().take(LOOKUP_KEYS).collect();
            let mut entries = entries.map_err(|error| self.context.client_failure(&error, false))?;
            if entries.is_empty() {
                return Ok(());
            }
            entries
                .retain(|it| Database::showing(&it.key) == Some(database) && shard.owns(&name_of(&it.key)));
            visit(self, entries)?;
        }
    }

    fn cluster_counts(&mut self) -> Result<BTreeMap<Database, Size>, Failure> {
        history::sizes(&mut self.connection).map_err(|error| self.context.failure(&error, false))
    }

    /// The cluster's databases that have keys.
    fn occupied_databases(&mut self) -> Result<BTreeSet<Database>, Failure> {
        Ok(self.cluster_counts()?.into_iter().filter(|(_, size)| size.keys > 0).map(|it| it.0).collect())
    }

    /// Those of `names` that the cluster does not have.
    fn lacking(&mut self, database: Database, names: &[Bytes]) -> Result<Vec<Bytes>, Failure> {
        let redis = self.reader(database);
        let (valid, mut lacking): (Vec<_>, Vec<_>) =
            names.iter().cloned().partition(|it| redis.check_name(it).is_ok());
        let keys = Vec::from_iter(valid.iter().map(|name| database.key(name)));
        let absent = reader::absent(&mut self.connection, &keys)
            .map_err(|error| self.context.failure(&error, false))?;
        lacking.extend(absent.iter().map(name_of));
        Ok(lacking)
    }

    /// Shows the progress after `records` were read. Fails once a signal has arrived.
    fn progress(&mut self, records: &[Record]) -> Result<(), Failure> {
        self.read_bytes += records.iter().map(Record::bytes).sum::<usize>() as u64;
        let Report { total, copied, kept, verified, .. } = self.report;
        self.meter.show(|| {
            if let Some(status) = &self.status {
                return status.clone();
            }
            let read = crate::units::about(self.read_bytes);
            format!(
                "of about {total} keys, copied {copied}, kept {kept} and verified {verified}; read {read}"
            )
        });
        if has_stop_signal() { Err(Failure::new(Exit::No, "interrupted")) } else { Ok(()) }
    }
}

/// Reads keys of the cluster with their dates, and with times to live that count from the same origin as `redis`'s.
fn read_timed(
    redis: &Reader,
    connection: &mut Connection,
    keys: &[Bytes],
    visit: Visit<'_>,
) -> Result<(), ReadError> {
    reader::read(connection, keys, &mut |record, version| {
        let record = record.retimed(|ms, date| {
            // The cluster may keep a key or field beyond its date, but Redis will not.
            let left_ms = date.map_or(u64::MAX, |date| date.get().saturating_sub(unix_ms()));
            ms.min(left_ms) + redis.elapsed_ms()
        });
        visit(record, version)
    })
}

/// A stored key without its database's prefix.
fn name_of(key: &Bytes) -> Bytes {
    key.slice_ref(Database::split(key).1)
}
