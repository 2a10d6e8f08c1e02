//! Adds loaded scripts to the gateway's cache of script sources.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::Instant;

use super::shared::Shared;
use crate::commands::script::Hash;
use crate::protocol::reply::Reply;

/// The scripts that a unit loads. Its later steps assume that these scripts compile, and [`Self::finish`] corrects the
/// replies where that was wrong. Other connections see the scripts only once the unit has committed.
#[derive(Debug, Default)]
pub(super) struct Loads {
    /// For each script, the index of the first step that loads it, and its source.
    pub(super) sources: BTreeMap<Hash, (usize, Bytes)>,
    uses: Vec<Use>,
}

/// A reference to a script that only an earlier step of the same unit provides.
#[derive(Debug)]
struct Use {
    step: usize,
    /// The index among the step's hashes.
    item: usize,
    loading_step: usize,
}

pub(super) fn no_script() -> Reply {
    Reply::error("NOSCRIPT No matching script. Please use EVAL.")
}

impl Loads {
    /// Finds the script with the hash `digits`, in the cache or among the loads so far.
    pub(super) fn find(
        &mut self,
        shared: &Shared,
        digits: &[u8],
        step: usize,
        item: usize,
    ) -> Option<(Hash, Bytes)> {
        let hash = Hash::parse(digits)?;
        if let Some(source) = shared.pool.scripts.read().get(&hash) {
            return Some((hash, source.clone()));
        }
        let (loading_step, source) = self.sources.get(&hash)?.clone();
        self.uses.push(Use { step, item, loading_step });
        Some((hash, source))
    }

    /// Caches the scripts that have compiled, and returns the unit's replies as if the other scripts were unknown.
    pub(super) fn finish(self, shared: &mut Shared, mut replies: Vec<Reply>) -> Vec<Reply> {
        let is_loaded = |reply: &Reply| matches!(reply, Reply::Encoded(bytes) if !bytes.starts_with(b"-"));
        for (hash, (_, source)) in self.sources.iter().filter(|(_, (step, _))| is_loaded(&replies[*step])) {
            shared.cache_script(*hash, source);
        }
        for Use { step, item, loading_step } in self.uses {
            if is_loaded(&replies[loading_step]) {
                continue;
            }
            if let Reply::Array(exists) = &mut replies[step] {
                exists[item] = Reply::Integer(0);
            } else if replies[step] == replies[loading_step] {
                // EVALSHA has failed in the same way as the load, so the script had no effect.
                replies[step] = no_script();
            }
        }
        replies
    }
}

impl Shared {
    pub(super) fn cache_script(&mut self, hash: Hash, source: &[u8]) {
        if self.pool.scripts.read().get(&hash).is_none() {
            self.pool.scripts.write().insert(hash, Bytes::copy_from_slice(source), source.len());
        }
    }

    /// Empties the cache, after the stored scripts were deleted.
    pub(super) fn flush_scripts(&self) {
        let mut flushed_at = self.pool.scripts_flushed_at.write();
        *flushed_at = self.now.max(*flushed_at);
        drop(flushed_at);
        *self.pool.scripts.write() = Default::default();
    }

    /// Caches the sources that a lookup in the cluster has found.
    pub(super) fn cache_found_scripts(&mut self, replies: &[Reply], started: Instant) {
        let [Reply::Array(sources)] = replies else { return };
        // A lookup that has overlapped a flush must not undo it.
        if started < *self.pool.scripts_flushed_at.read() {
            return;
        }
        for source in sources {
            // Compute the hash instead of trusting the key, since native clients can write script keys too.
            if let Reply::Bulk(source) = source {
                self.cache_script(Hash::of(source), source);
            }
        }
        // Another thread may have flushed the cache since the check above.
        if started < *self.pool.scripts_flushed_at.read() {
            self.flush_scripts();
        }
    }
}
