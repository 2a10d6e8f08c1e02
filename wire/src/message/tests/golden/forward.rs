//! Golden samples of forwarded commands and their receipts.

use super::*;
use crate::message::backup::BackupRequest;
use crate::message::data::{Call, Decision, Kind, Transaction};
use crate::message::forward::*;
use crate::message::query::Query;

#[test]
fn requests_match_golden_bytes_and_are_invalid_queries_to_older_releases() {
    for (payload, end) in [(Some(text("p")), "01 01 'p'"), (None, "00")] {
        let request = ForwardRequest { session: SESSION, seq: 7, ack_below: 6, key: text("k"), payload };
        let bytes = request.to_command();
        assert_eq!(bytes, unhex(&format!("38 05 40c8 07 06 01 'k' {end}")));
        assert_eq!(ForwardRequest::of(&bytes), Some(request));
        assert!((0..bytes.len()).all(|len| ForwardRequest::of(&bytes.slice(..len)).is_none()));
        assert_eq!((Kind::of(&bytes), read::<Query>(&bytes).ok()), (Kind::Query, None));
        assert!(!BackupRequest::matches(&bytes));
    }
}

#[test]
fn receipts_match_golden_bytes() {
    let number = Number { session: SESSION, seq: 7, ack_below: 6, slot: Slot(0x102) };
    let (receipts, transaction) = (vec![Receipt { number, reply: text("r") }], Transaction::default());
    let call = Call::ExecuteFor {
        after: Vec::new(),
        receipts: receipts.clone(),
        session: SESSION,
        seq: 9,
        ack_below: 8,
        transaction,
        remote: Vec::new(),
    };
    assert_eq!(Call::receipts(&encode_whole(&call)), Some(receipts));
    check(&[(call, "18 01 05 40c8 07 06 0102 01 'r' 05 40c8 09 08 00 00 00 00")]);
}

#[test]
fn predecessors_match_golden_bytes() {
    let call = Call::ExecuteFor {
        after: vec![crate::message::pipelining::Predecessor { label: 3, session: SESSION, seq: 8 }],
        receipts: Vec::new(),
        session: SESSION,
        seq: 9,
        ack_below: 8,
        transaction: Transaction::default(),
        remote: Vec::new(),
    };
    assert_eq!(Call::receipts(&encode_whole(&call)), Some(Vec::new()));
    check(&[(call, "18 ff 01 03 05 40c8 08 00 05 40c8 09 08 00 00 00 00")]);
}

#[test]
fn wrapped_reply_matches_golden_bytes_and_is_no_decision() {
    let wrapped = wrap_reply(b"r");
    assert_eq!(wrapped, unhex("00 00 'r'"));
    assert_eq!(reply_in(&wrapped), Some(text("r")));
    assert!(read::<Decision>(&wrapped).is_err() && !Decision::has_updates(&wrapped));
}
