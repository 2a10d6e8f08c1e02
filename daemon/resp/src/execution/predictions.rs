//! Predicts the undeclared keys of scripts, so that a job can read them before the first pass.
//!
//! Queue libraries build key names from a declared key, or from an ID that they pop from a declared list. A gateway learns
//! these patterns from misses. A wrong prediction only adds a key to the job's reads.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::message::rows::{End, Select};

use super::inputs::Inputs;
use crate::commands::script::{Call, Hash};
use crate::commands::view::{Need, Needs};

/// A predicted key is never missed, so a pattern must be learned again to show that it is still needed.
const LIFETIME: Duration = Duration::from_secs(5);
const SCRIPTS_MAX: usize = 256;
/// The most patterns per script, and the most misses of one call to learn from.
const PATTERNS_MAX: usize = 8;
/// Only this many of a script's declared keys are tried as sources.
const SOURCES_MAX: usize = 32;
const KEY_BYTES_MAX: usize = 256;

/// A key name that consists of a prefix, a variable part and a suffix.
#[derive(Debug, PartialEq, Eq)]
struct Pattern {
    prefix: Vec<u8>,
    /// The position of the declared key that supplies the variable part.
    source: usize,
    /// The end of that key's list whose element is the variable part. `None` stands for the key's name.
    end: Option<End>,
    suffix: Vec<u8>,
    needs_value: bool,
}

#[derive(Debug, Default)]
pub(super) struct Predictions {
    /// Each script's patterns, and whether they have occurred twice. One occurrence may be a coincidence.
    scripts: BTreeMap<Hash, Vec<(Pattern, bool)>>,
    expires: Instant,
}

/// The element of a list that has `skip` others between itself and an end, if the job has read it.
fn element<'a>(inputs: &'a Inputs, key: &Bytes, end: End, skip: u64) -> Option<&'a Bytes> {
    inputs.seen.get(key)?.collection.as_ref()?.list_element(end, skip)
}

impl Pattern {
    /// The pattern with the longest variable part that explains a missed key.
    fn find(call: &Call, inputs: &Inputs, missed: &[u8], need: &Need) -> Option<Self> {
        let candidates = call.keys.iter().take(SOURCES_MAX).enumerate().flat_map(|(source, key)| {
            [None, Some(End::Front), Some(End::Back)].into_iter().filter_map(move |end| {
                let part = end
                    .map_or(Some(key), |end| element(inputs, key, end, 0))
                    .filter(|part| !part.is_empty())?;
                let at = missed.windows(part.len()).rposition(|window| window == part)?;
                Some((source, end, at..at + part.len()))
            })
        });
        let (source, end, part) = candidates.max_by_key(|(.., part)| part.len())?;
        Some(Self {
            prefix: missed[..part.start].to_vec(),
            source,
            end,
            suffix: missed[part.end..].to_vec(),
            needs_value: need.value,
        })
    }
}

impl Predictions {
    /// Learns from the misses of a job's first script, which saw the lists as they were read.
    pub(super) fn learn(&mut self, now: Instant, call: &Call, inputs: &Inputs, missed: &Needs) {
        if self.expires <= now {
            *self = Self { scripts: BTreeMap::new(), expires: now + LIFETIME };
        }
        if self.scripts.len() >= SCRIPTS_MAX && !self.scripts.contains_key(&call.hash) {
            return;
        }
        let new =
            missed.iter().filter(|(key, _)| key.len() <= KEY_BYTES_MAX && !inputs.seen.contains_key(*key));
        for found in new.take(PATTERNS_MAX).filter_map(|(key, need)| Pattern::find(call, inputs, key, need)) {
            let patterns = self.scripts.entry(call.hash).or_default();
            if let Some((_, is_repeated)) = patterns.iter_mut().find(|(known, _)| *known == found) {
                *is_repeated = true;
            } else if patterns.len() < PATTERNS_MAX {
                patterns.push((found, false));
            } else {
                patterns.retain(|(_, is_repeated)| *is_repeated);
            }
        }
    }

    /// The keys that these consecutive calls will probably miss.
    pub(super) fn predict<'a>(
        &self,
        now: Instant,
        calls: impl Iterator<Item = &'a Call>,
        inputs: &Inputs,
        share_partition: impl Fn(&Bytes, &Bytes) -> bool,
    ) -> Needs {
        let mut needs = Needs::new();
        // Per end of a list: the last call that pops there, and the number of such calls before it.
        let mut pops: BTreeMap<(&Bytes, End), (usize, u64)> = BTreeMap::new();
        for (at, call) in calls.enumerate().take_while(|_| now < self.expires) {
            let patterns = self.scripts.get(&call.hash).into_iter().flatten();
            for (pattern, _) in patterns.filter(|(_, is_repeated)| *is_repeated) {
                let Some(source) = call.keys.get(pattern.source) else { continue };
                let part = pattern.end.map_or(Some(source), |end| {
                    let (last, skip) = pops.entry((source, end)).or_insert((at, 0));
                    *skip += u64::from(std::mem::replace(last, at) != at);
                    element(inputs, source, end, *skip)
                });
                let Some(part) = part.filter(|part| part.len() <= KEY_BYTES_MAX) else { continue };
                let key = Bytes::from([&pattern.prefix[..], part, &pattern.suffix].concat());
                // A key that the script may not need must not make it depend on another partition. Nor may it bring in
                // another database, which would send the script's messages through another mailbox, out of order.
                let is_near =
                    share_partition(&key, source) && Database::split(&key).0 == Database::split(source).0;
                if is_near && !inputs.seen.contains_key(&key) && call.may_use(&key) {
                    let need = needs.entry(key).or_default();
                    need.value |= pattern.needs_value;
                    need.select(Select::Preview, 1);
                }
            }
        }
        needs
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use haystack_wire::keys::Rights;
    use haystack_wire::message::rows::{Excerpt, Found, Head, Index, Row, Type};

    use super::*;
    use crate::commands::context::Context;
    use crate::commands::script::Scope;

    /// A call that declares the list `q:wait` and this key, by a user who may use the prefix `q:`.
    fn call(key: &'static str) -> Call {
        let context = Context {
            unix_ms: 0,
            value_limit: 1,
            database: Database::default(),
            has_collections: true,
            is_cluster: false,
        };
        Call {
            source: Bytes::new(),
            hash: Hash::of(b""),
            only_loads: false,
            keys: vec!["q:wait".into(), key.into()],
            arguments: Vec::new(),
            protocol: Default::default(),
            scope: Scope::new(context, "worker", &["q:".into()], Rights::ALL),
        }
    }

    fn waiting(ids: [&'static str; 3]) -> Inputs {
        let head = Head { kind: Type::List, metadata: Bytes::new(), names: 0, order: 3, bytes: 0 };
        let rows = ids.map(|id| Row { subkey: id.into(), value: id.into() }).into();
        let excerpt =
            Excerpt { key: 0, head, found: vec![Found::Rows { index: Index::Order, first: 0, rows }] };
        let mut inputs = Inputs::default();
        inputs.seen.entry("q:wait".into()).or_default().collection = Some(Arc::new(excerpt.into()));
        inputs
    }

    #[test]
    fn repeated_patterns_predict_permitted_nearby_keys_until_they_expire() {
        let (now, mut predictions) = (Instant::ZERO, Predictions::default());
        let predict = |predictions: &Predictions, now, is_near| -> Vec<Bytes> {
            let calls = [call("q:5"), call("q:6")];
            predictions
                .predict(now, calls.iter(), &waiting(["7", "8", "9"]), |_, _| is_near)
                .into_keys()
                .collect()
        };
        let missed = ["q:1:lock", "q:4", "secret:4", "{haystack.db01.fa}q:4"]
            .map(|key| (key.into(), Need::default()))
            .into();
        for _ in 0..2 {
            assert!(predict(&predictions, now, true).is_empty());
            predictions.learn(now, &call("q:1"), &waiting(["2", "3", "4"]), &missed);
        }
        assert_eq!(predict(&predictions, now, true), ["q:5:lock", "q:6:lock", "q:8", "q:9"]);
        assert!(predict(&predictions, now, false).is_empty());
        assert!(predict(&predictions, now + LIFETIME, true).is_empty());
    }
}
