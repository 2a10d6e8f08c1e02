//! Asks a server about hashes whose fields expire, without reading them.

use std::collections::HashSet;

use bytes::Bytes;
use redis::Value;

use super::databases;
use super::digest::BUCKETS_MAX;
use super::reply::decode;
use super::server::{Presence, Server, command};
use crate::failure::Failure;

/// The most buckets in the digests of one side that are held at once, which take about 25 MB.
const BATCH_BUCKETS: u64 = 1 << 18;
/// The number of fields that the first `HSCAN` looks at, which nearly always finds one, and that later ones do.
const FIRST_SCAN_COUNT: &str = "1";
const SCAN_COUNT: &str = "1024";

impl Server {
    /// The number of the database's hashes with deadlines, if the server counts them.
    fn shrinking_hashes(&mut self) -> Result<Option<u64>, Failure> {
        Ok(databases::reported(self)?.get(&self.database).and_then(|size| size.shrinking))
    }

    /// Divides `items` into runs of keys whose digests fit in memory together.
    pub(super) fn divide<'i>(
        &mut self,
        items: &'i [Bytes],
        name: impl Fn(&Bytes) -> &[u8],
    ) -> Result<Vec<&'i [Bytes]>, Failure> {
        let fits = |hashes: u64| hashes <= BATCH_BUCKETS / BUCKETS_MAX;
        if fits(items.len() as u64)
            || !self.counts_expired_fields()
            || self.shrinking_hashes()?.is_none_or(fits)
        {
            return Ok(vec![items]);
        }
        let lengths = self.run(items.iter().map(|item| command("HLEN", name(item), &[])))?;
        Ok(runs(items, lengths.into_iter().map(|reply| decode(reply).unwrap_or(0))))
    }

    /// Those of the `found` keys that are present only in name: hashes whose fields have all expired, and that the server
    /// has not removed yet.
    pub(super) fn emptied(&mut self, found: &[(Bytes, Presence)]) -> Result<HashSet<Bytes>, Failure> {
        let present = found.iter().filter(|(_, presence)| *presence == Presence::Present);
        let mut scans = Vec::from_iter(present.map(|(name, _)| (name.clone(), "0".to_owned())));
        if scans.is_empty() || !self.counts_expired_fields() {
            return Ok(HashSet::new());
        }
        let mut empty = Vec::new();
        let mut count = FIRST_SCAN_COUNT;
        while !scans.is_empty() {
            let replies =
                self.run(scans.iter().map(|(name, at)| command("HSCAN", name, &[at, "COUNT", count])))?;
            for ((name, _), reply) in std::mem::take(&mut scans).into_iter().zip(replies) {
                match decode::<(String, Vec<Value>)>(reply).ok().filter(|(_, fields)| fields.is_empty()) {
                    Some((cursor, _)) if cursor == "0" => empty.push(name),
                    Some((cursor, _)) => scans.push((name, cursor)),
                    None => {}
                }
            }
            count = SCAN_COUNT;
        }
        if !empty.is_empty() && self.shrinking_hashes()? == Some(0) {
            // Unless the server has just removed such a hash, it withholds the fields.
            let absent = self.look_up(empty)?.into_iter().filter(|it| it.1 == Presence::Absent);
            return Ok(absent.map(|(name, _)| name).collect());
        }
        Ok(HashSet::from_iter(empty))
    }
}

/// Divides hashes with these numbers of fields into runs within [`BATCH_BUCKETS`].
fn runs<T>(mut items: &[T], lengths: impl Iterator<Item = u64>) -> Vec<&[T]> {
    let mut runs = Vec::new();
    let mut count = 0;
    let mut total = 0;
    for buckets in lengths.map(|length| length.min(BUCKETS_MAX)) {
        if total + buckets > BATCH_BUCKETS {
            runs.extend(items.split_off(..count));
            count = 0;
            total = 0;
        }
        count += 1;
        total += buckets;
    }
    runs.push(items);
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_hashes_end_a_run_early() {
        let sizes = |lengths: &[u64]| {
            Vec::from_iter(runs(lengths, lengths.iter().copied()).into_iter().map(<[u64]>::len))
        };
        assert_eq!(sizes(&[100; 2048]), [2048]);
        assert_eq!(sizes(&[10_000; 130]), [64, 64, 2]);
        assert_eq!(sizes(&[u64::MAX, 0, 1]), [3]);
    }
}
