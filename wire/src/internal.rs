//! Stored keys that are no user's keys of database 0, and how tools treat them.

use crate::database::{DRAFT_PREFIX, Database, LEVEL_4_PREFIXES, UNACKED_PREFIX, reserved_prefix};

/// The start of all internal keys.
const START: &[u8] = b"{haystack.";
/// The length of the gateway's ID, which lies between the hash tag and the queue in the key of its unacknowledged deliveries.
const GATEWAY_ID_BYTES: usize = 16;
const DRAFT_ID_BYTES: usize = 16;

/// Whether the key holds an unfinished collection, which dumps and backups leave out.
pub fn is_draft(key: &[u8]) -> bool {
    key.starts_with(DRAFT_PREFIX.as_bytes())
}

/// Whether the key belongs to databases 1 to 15, or to the store itself.
pub fn is_internal(key: &[u8]) -> bool {
    LEVEL_4_PREFIXES.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
}

/// Whether a prefix selects users' keys in one of databases 1 to 15, and not the store's own keys there.
pub fn is_within_database(prefix: &[u8]) -> bool {
    let (database, name) = Database::split(prefix);
    database != Database::default() && reserved_prefix(name).is_none()
}

/// Whether a listing of `prefix` shows `key`. Internal keys appear only for a prefix that begins with `{haystack.`, and a
/// database's libraries and scripts not among its other keys.
pub fn is_listed(prefix: &[u8], key: &[u8]) -> bool {
    key.starts_with(prefix)
        && (prefix.starts_with(START) || !is_internal(key))
        && (!is_within_database(prefix) || Database::showing(key).is_some())
}

/// The key of the queue whose unacknowledged elements `key` holds, if it is a key of redelivery.
pub fn unacked_queue(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(UNACKED_PREFIX.as_bytes())?
        .splitn(2, |byte| *byte == b'}')
        .nth(1)?
        .get(GATEWAY_ID_BYTES..)
}

/// The start of the key that a draft is built for, if `key` is a draft's. It follows a numbered tag and the draft's ID.
pub fn drafted_key(key: &[u8]) -> Option<&[u8]> {
    let mut pieces = key.strip_prefix(DRAFT_PREFIX.as_bytes())?.splitn(2, |byte| *byte == b'}');
    let number = pieces.next()?;
    let rest = pieces.next()?;
    rest.get(DRAFT_ID_BYTES..).filter(|key| !key.is_empty() && number.iter().all(u8::is_ascii_digit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_prefix_lists_no_internal_key() {
        let unacked = b"{haystack.claims.abcde}0123456789abcdef{a}jobs";
        assert_eq!(unacked_queue(unacked), Some(&b"{a}jobs"[..]));
        for key in [&unacked[..], b"{haystack.db01.fa}k", b"{haystack.draft.7}k"] {
            assert!(!is_listed(b"", key) && !is_listed(b"{hay", key) && is_listed(START, key));
        }
        assert!(is_listed(b"", b"{haystack.mine}"));
        let registry = b"{haystack.db01.fa}{haystack.db:functions}:";
        assert!(!is_listed(b"{haystack.db01.fa}", registry) && is_listed(registry, registry));
    }
}
