//! Golden samples of backup messages.

use super::*;
use crate::message::backup::*;
use crate::message::data::{Change, Item, Kind, Listed, TransactionId, Update};
use crate::message::query::Query;
use crate::message::rows::{Row, Type};

/// Encodes as `05 40c8 07 0102`.
const TRANSACTION: TransactionId = TransactionId { session: SESSION, seq: 7, primary: Slot(0x102) };
const SOURCE: Source = Source { node: NodeId([0xab; 16]), index: LogIndex(9) };
const SOURCE_BYTES: &str = "abababababababababababababababab 09";

/// Encodes as `01 'k' 05 09`.
fn lock() -> KeyLock {
    KeyLock { key: text("k"), version: VERSION }
}

#[test]
fn requests_match_golden_bytes_and_are_invalid_queries_to_older_releases() {
    let hold_without = format!("36 {}", caches::RULES);
    let steps = [
        (Step::Probe, "28"),
        (Step::Hold, "29"),
        (Step::Release, "2a"),
        (Step::Read { after: Some(text("k")), limit: 1000 }, "2b 01 01 'k' 43e8"),
        (
            Step::Resolve { transaction: TRANSACTION, locks: vec![lock()] },
            "2c 05 40c8 07 0102 01 01 'k' 05 09",
        ),
        (Step::Renew { is_read: true }, "2d 01"),
        (Step::End, "2e"),
        (Step::Rows { key: text("k"), after: Some(text("s")), limit: 9 }, "34 01 'k' 01 01 's' 09"),
        (Step::Freeze { key: text("k") }, "35 01 'k'"),
        (Step::HoldWithout(caches::rules()), &hold_without),
    ];
    for (step, bytes) in steps {
        let slots = SlotRange { first: Slot(1), last: Slot(2) };
        let request = BackupRequest { step, backup: 7, slots, source: Some(SOURCE) };
        let encoded = encode_whole(&request);
        check(&[(request, format!("{bytes} 0000000000000007 0001 0002 01 {SOURCE_BYTES}").as_str())]);
        assert!(BackupRequest::matches(&encoded));
        assert_eq!((Kind::of(&encoded), read::<Query>(&encoded).ok()), (Kind::Query, None));
    }
}

#[test]
fn replies_match_golden_bytes() {
    let listed = |key, value| Listed {
        key: text(key),
        item: Item { value: text(value), version: VERSION, ttl_ms: None, date: None },
    };
    let rows = vec![Row { subkey: text("s"), value: text("v") }];
    let rows = RowPage { kind: Type::List, metadata: text("m"), rows, deadlines: Vec::new(), next: None };
    let deadlines = vec![(text("s"), crate::message::data::Expiry::After(7))];
    let fields = RowPage { kind: Type::Hash, deadlines, ..rows.clone() };
    let page = FrozenPage {
        entries: vec![listed("j", "v")],
        collections: vec![FrozenCollection { listed: listed("c", ""), rows: rows.clone() }],
        locked: vec![LockedKey { transaction: TRANSACTION, lock: lock(), item: None }],
        next: Some(text("k")),
    };
    let update = Update { key: text("k"), lock: VERSION, change: Change::Delete };
    let held = format!("02 {SOURCE_BYTES}");
    let replies = [
        (BackupReply::Done, "01"),
        (BackupReply::Held(SOURCE), &held),
        (
            BackupReply::Page(page),
            "03 01 01 'j' 01 'v' 05 09 00  01 01 'c' 00 05 09 00 02 01 'm' 01 01 's' 01 'v' 00 \
             01 05 40c8 07 0102 01 'k' 05 09 00  01 01 'k'",
        ),
        (BackupReply::Updates(vec![update]), "04 01 01 'k' 05 09 03"),
        (BackupReply::Lost(Loss::Source), "05 01"),
        (BackupReply::Lost(Loss::HoldExpired), "05 02"),
        (BackupReply::Lost(Loss::Overrun), "05 03"),
        (BackupReply::Rows(Some(rows)), "06 01 02 01 'm' 01 01 's' 01 'v' 00"),
        (BackupReply::Rows(Some(fields)), "06 01 fe 01 01 's' 03 07 01 01 'm' 01 01 's' 01 'v' 00"),
    ];
    for (reply, bytes) in replies {
        check(&[(Outcome::from(reply), format!("0b {bytes}").as_str())]);
    }
}
