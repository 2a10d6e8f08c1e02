//! Golden samples of latch requests and envelopes.

use super::*;
use crate::message::data::{Call, Kind, Query, TransactionId, Wanted};
use crate::message::fetch::{Hold, KeyRequest};
use crate::message::latch::*;

#[test]
fn requests_match_golden_bytes_and_are_invalid_queries_to_older_releases() {
    let keys = vec![Wanted { key: text("k"), needs_value: true }];
    let samples = [
        (
            KeyRequest::Fetch { is_peek: true, keys: keys.clone(), selections: Vec::new() },
            "25 01 01 01 'k' 01 00",
        ),
        (
            KeyRequest::Take { latch: NONCE, hold: Hold::Millis(1000), keys, selections: Vec::new() },
            "26 0102030405060708 43e8 01 01 'k' 01 00",
        ),
        (KeyRequest::Release { latch: NONCE, key: text("k") }, "27 0102030405060708 01 'k'"),
    ];
    check(&samples);
    for (request, _) in samples {
        let bytes = encode_whole(&request);
        assert!(KeyRequest::matches(&bytes));
        assert_eq!((Kind::of(&bytes), read::<Query>(&bytes).ok()), (Kind::Query, None));
    }
}

#[test]
fn envelopes_match_golden_bytes_and_are_invalid_calls_to_older_releases() {
    let id = TransactionId { session: SESSION, seq: 7, primary: Slot(0x102) };
    let call = Call::Prepare { id, timeout_ms: 1000, growth: 0, keys: Vec::new() };
    let (plain, encoded) = (CommitOptions::default(), encode_whole(&call));
    assert_eq!(Envelope::encode_call(plain, &call), encoded);
    for (options, header) in [
        (CommitOptions { latch: Some(NONCE), ..plain }, "1f 01 0102030405060708 00 00 00"),
        (CommitOptions { is_merged: true, ..plain }, "1f 00 01 00 00"),
        (CommitOptions { is_immediate: true, ..plain }, "1f 00 00 01 00"),
        (CommitOptions { is_draining: true, ..plain }, "1f 00 00 00 01"),
        (
            CommitOptions { no_unacked: crate::key_filter::KeyFilter::default().with(b""), ..plain },
            "1f 00 00 00 00 1d 0000000000000804",
        ),
    ] {
        let bytes = Envelope::encode_call(options, &call);
        assert_eq!(bytes, unhex(&format!("{header} 11 05 40c8 07 0102 43e8 00 00")));
        assert_eq!(Envelope::wrap(options, &encoded), bytes);
        assert_eq!(Envelope::open(&bytes), Some(Envelope { options, call: encoded.clone() }));
        assert_eq!((Kind::of(&bytes), read::<Call>(&bytes).ok()), (Kind::Call, None));
        assert_eq!(Guard::of(&bytes), None);
    }
    let guard = Guard { since: LogIndex(9), keys: vec![0, 3] };
    let bytes = Envelope::encode_guarded(Some(&guard), plain, &call);
    assert_eq!(bytes, unhex("1e 09 02 00 03 00 00 00 00 11 05 40c8 07 0102 43e8 00 00"));
    assert_eq!(Guard::of(&bytes), Some(guard));
    assert_eq!(Envelope::open(&bytes), Some(Envelope { options: plain, call: encoded }));
    assert_eq!((Kind::of(&bytes), read::<Call>(&bytes).ok()), (Kind::Call, None));
}

#[test]
fn only_a_decision_precedes_backups() {
    use crate::message::large::LargeCall;

    let id = TransactionId { session: SESSION, seq: 7, primary: Slot(0x102) };
    let call =
        LargeCall::Decide { session: SESSION, seq: 8, ack_below: 1, id, shares: Vec::new() }.to_command();
    let immediate = CommitOptions { is_immediate: true, ..CommitOptions::default() };
    let options = CommitOptions { precedes_backups: true, ..immediate };
    let bytes = Envelope::wrap(options, &call);
    assert_eq!(bytes, [&unhex("1f 00 00 01 00 1c")[..], &call].concat());
    assert_eq!(Envelope::open(&Envelope::wrap(immediate, &call)), None);
    assert_eq!(Envelope::open(&bytes), Some(Envelope { options, call }));
    let prepare = Call::Prepare { id, timeout_ms: 1000, growth: 0, keys: Vec::new() };
    assert_eq!(Envelope::open(&Envelope::encode_call(options, &prepare)), None);
}
