//! Verifies the import of one database.
//!
//! The copy relies on the source's `SCAN`. The verification starts from the cluster's own listing instead, and then
//! requires the keys that it found to add up to the source's counts.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use haystack_client::Entry;
use haystack_wire::database::Database;

use super::super::digest::EXPIRY_TOLERANCE_MS;
use super::super::evictions::RedisEvictions;
use super::super::remote::Shard;
use super::super::report::Cause;
use super::super::server::{Presence, Server};
use super::super::survey::Sample;
use super::filter::{Balance, Filter};
use super::{Transfer, name_of};
use crate::collections::spool::Spool;
use crate::context::say;
use crate::failure::Failure;
use crate::output::count;

/// The number of random keys that test a listing which the source's counts cannot confirm.
const SAMPLE_KEYS: usize = 1024;
/// The most names to remember that the source lists but does not have.
const VANISHED_MAX: usize = 1024;

/// What the two listings found of a source's database.
#[derive(Default)]
struct Census {
    /// Keys that the source has, and that were compared, reported or outside the prefix.
    found: u64,
    /// Keys on both sides that never expire.
    permanent: u64,
    /// The latest expiry of a key on both sides, since the start of the import.
    last_expiry: Duration,
    /// Names that `SCAN` returned, with repetitions.
    listed: u64,
    /// Names that `SCAN` returned, and neither side has.
    vanished: BTreeSet<Bytes>,
    /// The source's count of expired fields before both listings.
    expired_fields: u64,
}

impl Census {
    /// Counts a key that both sides have. `expiry` is since the start of the import.
    fn add_shared(&mut self, expiry: Option<Duration>, has_failed: bool) {
        self.found += 1;
        self.permanent += u64::from(expiry.is_none() && !has_failed);
        self.last_expiry = self.last_expiry.max(expiry.unwrap_or(Duration::MAX));
    }
}

impl Transfer<'_> {
    /// Compares both sides, and returns the names that only the cluster has. A mirror leaves out the locks.
    /// `copied` has the keys that the copy has listed, and `unmatched` gets those that the source does not show now.
    pub(super) fn verify(
        &mut self,
        shard: &Shard<'_>,
        database: Database,
        copied: &Filter,
        unmatched: &mut Filter,
    ) -> Result<Spool, Failure> {
        let mut server = shard.connect()?;
        let mut census = Census { expired_fields: server.expired_fields, ..Census::default() };
        let mut extra = Spool::new();
        let mut balance = Balance::new();
        self.list_cluster(shard, database, |this, mut entries| {
            let elapsed = this.elapsed();
            entries.iter().for_each(|entry| balance.add(Database::split(&entry.key).1));
            // The cluster's other keys may be many and large, so they are read only if the source has them.
            let keys = entries.iter().map(|entry| &entry.key);
            let keys = keys.filter(|key| copied.may_have(database, Database::split(key).1));
            let equal = this.confirm(&mut server, database, keys.cloned().collect())?;
            for entry in entries.extract_if(.., |entry| equal.contains(&entry.key)) {
                census.add_shared(entry.ttl.map(|ttl| elapsed + ttl), false);
            }
            let mut names =
                this.check_copies(&mut server, database, &entries, elapsed, &mut census, unmatched)?;
            if this.report.is_mirror {
                this.extract_locks(database, &mut names)?;
            }
            this.remember(&mut extra, names)
        })?;
        let mut originals = Spool::new();
        server.scan(|_, mut names| {
            self.progress(&[])?;
            census.listed += names.len() as u64;
            census.found += names.extract_if(.., |name| !name.starts_with(self.prefix)).count() as u64;
            names.iter().for_each(|name| balance.subtract(name));
            self.remember(&mut originals, names)
        })?;
        for names in self.recall(originals)? {
            let mut names = names?;
            // The other names were in the cluster's listing, so their keys have been compared.
            names.retain(|name| balance.may_differ(name));
            self.check_originals(&mut server, database, &names, &mut census)?;
        }
        self.check_listing(&mut server, shard, database, census)?;
        Ok(extra)
    }

    /// Reports the cluster's keys in a database that the source does not have at all.
    pub(super) fn count_foreign(&mut self, shard: &Shard<'_>, database: Database) -> Result<(), Failure> {
        self.list_cluster(shard, database, |this, entries| {
            entries
                .iter()
                .for_each(|entry| this.report.add_extra(database.number().into(), &name_of(&entry.key)));
            Ok(())
        })
    }

    /// Compares keys of the cluster with the source's, and returns the names that the source lacks. The entries were
    /// listed when the import had run for `elapsed`.
    fn check_copies(
        &mut self,
        server: &mut Server,
        database: Database,
        entries: &[Entry],
        elapsed: Duration,
        census: &mut Census,
        unmatched: &mut Filter,
    ) -> Result<Vec<Bytes>, Failure> {
        let mut shared = Vec::new();
        let mut extra = Vec::new();
        let names = entries.iter().map(|entry| name_of(&entry.key)).collect();
        let found = server.look_up(names)?;
        let emptied = server.emptied(&found)?;
        // The source still counts and lists these.
        census.found += emptied.len() as u64;
        for (Entry { key, ttl, .. }, (name, presence)) in entries.iter().zip(found) {
            let presence = if emptied.contains(&name) { Presence::Absent } else { presence };
            let is_expiring = ttl.is_some_and(|ttl| ttl <= Duration::from_millis(EXPIRY_TOLERANCE_MS));
            if presence != Presence::Present {
                unmatched.insert(database, &name);
            }
            match presence {
                Presence::Present => {
                    census.add_shared(ttl.map(|ttl| elapsed + ttl), self.report.has_failed(database, &name));
                    shared.push(name);
                }
                Presence::Unknown if self.report.is_mirror => {
                    self.report.add(database, key, Cause::Unreadable.into())
                }
                _ if self.report.has_failed(database, &name) => {}
                // A copy outlives its original by a moment.
                _ if is_expiring && !self.report.is_mirror => {}
                _ => extra.push(name),
            }
        }
        self.report.verified += self.compare(server, database, shared, Cause::Changed)?;
        Ok(extra)
    }

    /// Reports those of the source's `names` that the cluster lacks.
    fn check_originals(
        &mut self,
        server: &mut Server,
        database: Database,
        names: &[Bytes],
        census: &mut Census,
    ) -> Result<(), Failure> {
        let mut uncopied = Vec::new();
        for (name, presence) in server.look_up(self.lacking(database, names)?)? {
            if presence != Presence::Absent {
                uncopied.push(name);
            } else if census.vanished.len() < VANISHED_MAX {
                census.vanished.insert(name);
            }
        }
        census.found += uncopied.len() as u64;
        self.compare(server, database, uncopied, Cause::Changed).map(drop)
    }

    /// Reports the database if there is evidence of keys that `SCAN` did not return.
    fn check_listing(
        &mut self,
        server: &mut Server,
        shard: &Shard<'_>,
        database: Database,
        mut census: Census,
    ) -> Result<(), Failure> {
        // Keys without a time to live may have been evicted, or have lost their last fields, between the two listings.
        if census.permanent > census.listed {
            let removed = if RedisEvictions::ask(server)? == RedisEvictions::Any {
                u64::MAX
            } else {
                Sample::ask(server)?.expired_fields.saturating_sub(census.expired_fields)
            };
            census.permanent = census.permanent.saturating_sub(removed).max(census.listed);
        }
        // The size is read last, so keys that expire during the verification cannot make it too large.
        let size = shard.size(server)?;
        let expected = size.keys.max(census.permanent);
        let found = census.found.min(census.listed);
        let unlisted = expected.saturating_sub(found);
        if unlisted == 0 {
            return if size.keys == 0 {
                self.check_uncounted(server, shard, database, &census)
            } else {
                Ok(())
            };
        }
        // A replica or a paused primary counts expired keys, but does not list them.
        let may_be_expired = unlisted <= size.expiring
            && census.permanent <= census.listed
            && (census.permanent + size.expiring + self.report.failed_keys() >= size.keys
                || !self.prefix.is_empty());
        // `RANDOMKEY` looks for a key that has not expired, and a paused primary without one may never answer.
        let can_sample = census.last_expiry > self.elapsed() + self.context.timeout;
        if may_be_expired && can_sample && self.sample(server, database)? == Some(0) {
            say(&format!(
                "warning: database {} of the source counts {} that neither SCAN nor RANDOMKEY returns; taken as expired",
                shard.number,
                count(unlisted, "key")
            ));
        } else {
            let detail = format!("it has at least {expected}, but {found} were found");
            self.report.add_database(shard.number, unlisted, Cause::Unlisted.with(detail));
        }
        Ok(())
    }

    /// Tests the listing of a database that is empty, or whose server does not count keys.
    fn check_uncounted(
        &mut self,
        server: &mut Server,
        shard: &Shard<'_>,
        database: Database,
        census: &Census,
    ) -> Result<(), Failure> {
        if let Some(keys @ 1..) = self.sample(server, database)? {
            self.report.add_database(shard.number, keys, Cause::Unlisted.with("found by RANDOMKEY"));
        }
        if census.vanished.is_empty() {
            return Ok(());
        }
        // A key that had merely expired is not listed again.
        server.scan(|_, names| {
            for name in names.iter().filter(|name| census.vanished.contains(*name)) {
                self.report.add(
                    database,
                    &database.key(name),
                    Cause::Unreadable.with("listed, but not found"),
                );
            }
            self.progress(&[])
        })
    }

    /// Counts the keys of a random sample that were neither copied nor reported. `None` if the source gives no sample.
    fn sample(&mut self, server: &mut Server, database: Database) -> Result<Option<u64>, Failure> {
        if server.random_names(1)?.is_empty() {
            return Ok(None);
        }
        let mut names = server.random_names(SAMPLE_KEYS)?;
        names.retain(|name| name.starts_with(self.prefix) && !self.report.has_failed(database, name));
        names.retain(|name| !self.evictions.covers(&database.key(name), true));
        let lacking = server.look_up(self.lacking(database, &names)?)?;
        let present = lacking.iter().filter(|(_, presence)| *presence != Presence::Absent).count();
        Ok(Some((present - server.emptied(&lacking)?.len()) as u64))
    }
}
