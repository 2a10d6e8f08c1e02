//! The prefixes of a gateway's clients in broadcasting mode.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;
use haystack_commands::protocol::{Limit, Reply};
use haystack_wire::message::client::KEY_LIMIT;
use haystack_wire::message::tracking::BATCH_KEYS_MAX;

use crate::execution::backend::ConnectionId;

/// The most prefixes of all clients together, counted once for each client.
const USES_MAX: usize = 100_000;
/// The memory of one such use, here and in its connection.
const USE_BYTES: usize = 96;

#[derive(Debug, Default)]
pub(super) struct Prefixes {
    clients: BTreeMap<Bytes, BTreeSet<ConnectionId>>,
    /// The total length of the distinct prefixes.
    len: usize,
    uses: usize,
}

impl Prefixes {
    pub(super) const fn bytes(&self) -> usize {
        self.len + self.uses * USE_BYTES
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Bytes> {
        self.clients.keys()
    }

    pub(super) fn clients(&self, prefix: &Bytes) -> impl Iterator<Item = ConnectionId> {
        self.clients.get(prefix).into_iter().flatten().copied()
    }

    /// Adds a client's distinct prefixes, or none of them. Returns whether any is new to the gateway.
    pub(super) fn add(&mut self, id: ConnectionId, prefixes: &[Bytes]) -> Result<bool, Reply> {
        let new: Vec<&Bytes> = prefixes.iter().filter(|prefix| !self.clients.contains_key(*prefix)).collect();
        let len = self.len + new.iter().map(|prefix| prefix.len()).sum::<usize>();
        // One request carries all distinct prefixes, each in the format of a key.
        if self.clients.len() + new.len() > BATCH_KEYS_MAX
            || len > KEY_LIMIT
            || self.uses + prefixes.len() > USES_MAX
        {
            return Err(Limit::Connections.error(format!(
                "ERR too many tracked prefixes on this daemon: it allows {BATCH_KEYS_MAX} distinct ones of {KEY_LIMIT} \
                 bytes in all, and {USES_MAX} uses of them; track fewer and shorter prefixes"
            )));
        }
        self.len = len;
        for prefix in prefixes {
            self.uses += usize::from(self.clients.entry(prefix.clone()).or_default().insert(id));
        }
        Ok(!new.is_empty())
    }

    /// Removes a client's prefixes. Returns whether any is now unused.
    pub(super) fn remove<'p>(&mut self, id: ConnectionId, prefixes: impl Iterator<Item = &'p Bytes>) -> bool {
        let before = self.clients.len();
        for prefix in prefixes {
            let Some(clients) = self.clients.get_mut(prefix) else { continue };
            self.uses -= usize::from(clients.remove(&id));
            if clients.is_empty() {
                self.clients.remove(prefix);
                self.len -= prefix.len();
            }
        }
        self.clients.len() < before
    }

    /// The prefixes with which a name starts.
    pub(super) fn of(&self, name: &[u8]) -> Vec<&Bytes> {
        let mut found = Vec::new();
        // Any further match is a prefix of the bound, and so sorts at or before it.
        let mut bound = Some(name);
        while let Some(start) = bound
            && let Some((prefix, _)) = self.clients.range::<[u8], _>((Unbounded, Included(start))).next_back()
        {
            let common = prefix.iter().zip(start).take_while(|(left, right)| left == right).count();
            let is_match = common == prefix.len();
            found.extend(is_match.then_some(prefix));
            bound = common.checked_sub(is_match.into()).map(|len| &name[..len]);
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_finds_exactly_its_prefixes() {
        let all = ["", "a", "aa", "ab", "aba", "abc", "b", "bab"].map(Bytes::from);
        let mut prefixes = Prefixes::default();
        assert!(prefixes.add(ConnectionId(1), &all).unwrap());
        for name in ["", "a", "abb", "abcd", "ac", "ba", "babb", "c"] {
            let expected: Vec<_> = all.iter().rev().filter(|it| name.as_bytes().starts_with(it)).collect();
            assert_eq!(prefixes.of(name.as_bytes()), expected, "{name}");
        }
        assert!(prefixes.remove(ConnectionId(1), all.iter()));
        assert_eq!(prefixes.bytes(), 0);
    }

    #[test]
    fn prefixes_beyond_the_limit_are_refused_together() {
        let mut prefixes = Prefixes::default();
        let many: Vec<Bytes> = (0..=BATCH_KEYS_MAX).map(|number| format!("{number}:").into()).collect();
        assert!(prefixes.add(ConnectionId(1), &many).is_err());
        assert!(prefixes.add(ConnectionId(1), &[vec![0; KEY_LIMIT + 1].into()]).is_err());
        assert_eq!(prefixes.bytes(), 0);
        assert!(prefixes.add(ConnectionId(1), &many[1..]).unwrap());
        assert!(!prefixes.add(ConnectionId(2), &many[1..]).unwrap());
    }
}
