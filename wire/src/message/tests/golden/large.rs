//! Golden samples of large commits. Records and parts are also stored in these forms.

use super::*;
use crate::message::data::{Call, Change, Expiry, Kind, TransactionId};
use crate::message::large::{
    CommitRecord, Cut, Expected, LARGE_SEQ, LargeCall, LargeReply, Part, Phase, Piece, Share, Step, Target,
};
use crate::message::rows::Index;

const ID: TransactionId = TransactionId { session: SESSION, seq: LARGE_SEQ, primary: Slot(0x102) };
const ID_HEX: &str = "05 40c8 00 0102";
const SHARE: Share = Share { slots: SLOTS, below: LogIndex(9) };
const SHARE_HEX: &str = "0000 1fff 09";

#[test]
fn calls_match_golden_bytes_and_are_invalid_calls_to_older_releases() {
    let piece = Piece { key: text("k"), expected: Expected::Any, step: Step::Keep, is_last: true };
    let parts = vec![Part { number: 3, pieces: vec![piece] }];
    let calls = [
        (LargeCall::Open { primary: ID.primary, slots: vec![SLOTS] }, "01 0102 01 0000 1fff".to_owned()),
        (LargeCall::Renew { id: ID }, format!("02 {ID_HEX}")),
        (
            LargeCall::Stage { id: ID, growth: 7, is_draining: true, parts },
            format!("03 01 {ID_HEX} 07 01 03 01 01 'k' 01 01 01"),
        ),
        (
            LargeCall::Decide { session: SESSION, seq: 7, ack_below: 6, id: ID, shares: vec![SHARE] },
            format!("04 05 40c8 07 06 {ID_HEX} 01 {SHARE_HEX}"),
        ),
        (LargeCall::Abort { id: ID }, format!("05 {ID_HEX}")),
        (LargeCall::Report { id: ID, slots: SLOTS }, format!("06 {ID_HEX} 0000 1fff")),
        (
            LargeCall::Slice { id: ID, share: SHARE, work: 2, serial: 3 },
            format!("07 {ID_HEX} {SHARE_HEX} 02 03"),
        ),
        (LargeCall::Forget { id: ID }, format!("08 {ID_HEX}")),
        (
            LargeCall::HidingSlice { id: ID, share: SHARE, work: 2, serial: 3 },
            format!("09 {ID_HEX} {SHARE_HEX} 02 03"),
        ),
    ];
    for (call, hex) in calls {
        let (bytes, is_stage) = (call.to_command(), matches!(call, LargeCall::Stage { .. }));
        assert_eq!(bytes, unhex(&format!("19 {hex}")));
        assert_eq!([LargeCall::is_stage(&bytes), LargeCall::is_draining(&bytes)], [is_stage; 2]);
        assert_eq!(LargeCall::of(&bytes), Some(call));
        assert!((0..bytes.len()).all(|len| LargeCall::of(&bytes.slice(..len)).is_none()));
        assert_eq!((Kind::of(&bytes), read::<Call>(&bytes).ok()), (Kind::Call, None));
    }
}

#[test]
fn replies_match_golden_bytes() {
    check(&[
        (LargeReply::Opened(ID), "01 05 40c8 00 0102"),
        (LargeReply::Staged(SHARE), "02 0000 1fff 09"),
        (LargeReply::Conflict, "03"),
        (LargeReply::Locked(Some(ID)), "04 01 05 40c8 00 0102"),
        (LargeReply::Applying { at: VERSION, progress: 2 }, "05 05 09 02"),
        (
            LargeReply::Sliced { id: ID, slots: SLOTS, has_more: true, serial: 3 },
            "06 05 40c8 00 0102 0000 1fff 01 03",
        ),
        (LargeReply::Done, "07"),
    ]);
}

#[test]
fn stored_forms_match_golden_bytes() {
    let fragment = |target| Step::Fragment { target, len: 2, bytes: text("v") };
    check(&[
        (Step::Change(Change::Delete), "02 03"),
        (fragment(Target::Value(Expiry::Keep)), "03 01 01 02 01 'v'"),
        (fragment(Target::Row { index: Index::Order, subkey: text("s") }), "03 02 02 01 's' 02 01 'v'"),
        (Step::Cut(Cut { index: Index::Order, first: text("a"), last: text("z") }), "04 02 01 'a' 01 'z'"),
        (Step::Move(text("k")), "05 01 'k'"),
    ]);
    check(&[
        (Expected::Absent, "02"),
        (Expected::AbsentSince(LogIndex(9)), "03 09"),
        (Expected::Version(VERSION), "04 05 09"),
    ]);
    let record = |phase| CommitRecord { phase, shares: vec![SHARE] };
    check(&[
        (record(Phase::Open), "01 01 0000 1fff 09"),
        (record(Phase::Committed { session: SESSION, seq: 7 }), "02 05 40c8 07 01 0000 1fff 09"),
        (record(Phase::Aborted), "03 01 0000 1fff 09"),
    ]);
}
