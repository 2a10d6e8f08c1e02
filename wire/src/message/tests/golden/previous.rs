//! Golden samples of the requests of release 0.7.0 that records have replaced.

use super::*;
use crate::level::Level;
use crate::message::caches::Scope;
use crate::message::data::{Call, Kind, Pattern, TransactionId, Wanted};
use crate::message::envelope::{CommitOptions, Envelope};
use crate::message::fetch::{Fetch, Hold, Pinning, Selector, Times};
use crate::message::large::LargeCall;
use crate::message::previous::KeyFilter;
use crate::message::query::{List, Query, Watch};
use crate::message::reservation::{Check, Guard, Reserve};

const ID: TransactionId = TransactionId { session: SESSION, seq: 7, primary: Slot(0x102) };
const PREPARE: Call = Call::Prepare { id: ID, timeout_ms: 1000, growth: 0, keys: Vec::new() };

fn wanted() -> Vec<Wanted> {
    vec![Wanted { key: text("k"), needs_value: true }]
}

fn check_queries(samples: Vec<(Query, &str)>) {
    for (query, notation) in samples {
        let bytes = query.to_command(Level::OLDEST);
        assert_eq!(bytes, unhex(notation), "{query:?}");
        assert_eq!(
            (Kind::of(&bytes), Query::is_watch(&bytes)),
            (Kind::Query, matches!(query, Query::Watch(Watch { is_typed: false, .. })))
        );
        assert!(Query::of(&bytes.slice(..bytes.len() - 1)).is_err());
        assert_eq!(Query::of(&bytes), Ok(query));
    }
}

fn queries() -> Vec<(Query, &'static str)> {
    let (history, pattern) = (HistoryId(1), Pattern::Prefix(text("p")));
    vec![
        (Query::Fetch(Fetch::plain(wanted())), "20 01 01 'k' 01"),
        (
            Query::List(List { omits_locks: true, ..List::of(SLOTS, text("p"), None, 1000) }),
            "41 0000 1fff 01 'p' 00 43e8",
        ),
        (
            Query::List(List { is_typed: true, values: true, ..List::of(SLOTS, text("p"), None, 1000) }),
            "30 0000 1fff 01 'p' 00 43e8 01",
        ),
        (
            Query::List(List::of(SLOTS, text("p"), Some(text("pa")), 1000)),
            "21 0000 1fff 01 'p' 01 02 'pa' 43e8 00",
        ),
        (
            Query::Watch(Watch {
                is_whole: true,
                wait_ms: 1000,
                ..Watch::of(SLOTS, history, pattern.clone(), Some(LogIndex(9)))
            }),
            "44 0000 1fff 01 02 01 'p' 09 43e8 00",
        ),
        (
            Query::Watch(Watch {
                is_typed: true,
                ..Watch::of(SLOTS, history, pattern.clone(), Some(LogIndex(9)))
            }),
            "32 0000 1fff 01 02 01 'p' 09",
        ),
        (
            Query::Watch(Watch { wait_ms: 1000, ..Watch::of(SLOTS, history, pattern, None) }),
            "22 0000 1fff 01 02 01 'p' 00 43e8",
        ),
    ]
}

#[test]
fn reads_listings_and_watches() {
    check_queries(queries());
    assert_eq!(Query::of(&unhex("23 01 01 'k' 01").into()), Ok(Fetch::of(wanted()).into()));
}

#[test]
fn latches() {
    let scopes = vec![Scope { prefix: text("p"), ..Scope::default() }];
    check_queries(vec![
        (Fetch::peek(wanted()).into(), "25 01 01 01 'k' 01 00"),
        (
            Fetch { latch: Some((NONCE, Hold::Millis(1000))), ..Fetch::of(wanted()) }.into(),
            "26 0102030405060708 43e8 01 01 'k' 01 00",
        ),
        (
            Fetch { latch: Some((1, Hold::Renewable)), ..Fetch::default() }.into(),
            "26 0000000000000001 c0000000fffffffe 00 00",
        ),
        (Query::Release { latch: NONCE, key: text("k") }, "27 0102030405060708 01 'k'"),
        (Query::Progress(text("k")), "27 ffffffffffffffff 01 'k'"),
        (
            Query::Reserve(Reserve { slots: SLOTS, scopes, latch: Some(7), keys: vec![text("k")] }),
            "3f 0000000000000007 0000 1fff 01 01 00 01 'p' 01 01 'k'",
        ),
        (
            Query::Check(Check { latch: Some((7, LogIndex(9))), ..Check::of(SLOTS) }),
            "3f 0000000000000007 0000 1fff 02 09",
        ),
    ]);
}

#[test]
fn options_that_travel_as_selections() {
    let select = |selector| Fetch { selections: vec![selector], ..Fetch::default() }.into();
    check_queries(vec![
        (Fetch { times: Times::Dates, ..Fetch::default() }.into(), "25 00 00 01 00 06 00"),
        (Fetch { is_look: true, ..Fetch::default() }.into(), "25 00 00 01 c0000000ffffffff 04 00"),
        (select(Selector::Parts(3)), "25 00 00 01 03 06 01"),
        (select(Selector::Pin(3, Pinning::Keep)), "25 00 00 01 03 03 01 01 ffffffffffffffff 00 00"),
        (
            select(Selector::Pin(3, Pinning::AsOf(LogIndex(0)))),
            "25 00 00 01 03 03 01 02 ffffffffffffffff 00 00",
        ),
        (
            select(Selector::Pin(3, Pinning::AsOf(LogIndex(1 << 50)))),
            "25 00 00 01 03 03 01 02 fffbffffffffffff 00 00",
        ),
    ]);
}

#[test]
fn envelopes() {
    let call = encode_whole(&PREPARE);
    let plain = || CommitOptions { no_unacked: Some(0), ..CommitOptions::default() };
    let guard = Guard { since: LogIndex(9), keys: vec![0, 3], scopes: Vec::new() };
    assert_eq!(Envelope::encode_call(Level::OLDEST, CommitOptions::NONE, &PREPARE), call);
    for (options, header) in [
        (CommitOptions { latch: Some(NONCE), ..plain() }, "1f 01 0102030405060708 00 00 00"),
        (CommitOptions { is_merged: true, ..plain() }, "1f 00 01 00 00"),
        (CommitOptions { is_immediate: true, ..plain() }, "1f 00 00 01 00"),
        (CommitOptions { is_draining: true, ..plain() }, "1f 00 00 00 01"),
        (
            CommitOptions { no_unacked: Some(KeyFilter::default().with(b"").0), ..plain() },
            "1f 00 00 00 00 1d 0000000000000804",
        ),
        (CommitOptions { guard, ..plain() }, "1e 09 02 00 03 00 00 00 00"),
    ] {
        let bytes = Envelope::encode_call(Level::OLDEST, &options, &PREPARE);
        assert_eq!(bytes, unhex(&format!("{header} 11 05 40c8 07 0102 43e8 00 00")));
        assert_eq!(Envelope::wrap(Level::OLDEST, &options, &call), bytes);
        assert_eq!(Envelope::open(&bytes), Some(Envelope { options, call: call.clone() }));
        assert_eq!((Kind::of(&bytes), read::<Call>(&bytes).ok()), (Kind::Call, None));
    }
}

#[test]
fn only_a_decision_precedes_backups() {
    let call =
        LargeCall::Decide { session: SESSION, seq: 8, ack_below: 1, id: ID, shares: Vec::new() }.to_command();
    let immediate = CommitOptions { is_immediate: true, no_unacked: Some(0), ..CommitOptions::default() };
    let options = CommitOptions { precedes_backups: true, ..immediate.clone() };
    let bytes = Envelope::wrap(Level::OLDEST, &options, &call);
    assert_eq!(bytes, [&unhex("1f 00 00 01 00 1c")[..], &call].concat());
    assert_eq!(Envelope::open(&Envelope::wrap(Level::OLDEST, &immediate, &call)), None);
    assert_eq!(Envelope::open(&Envelope::encode_call(Level::OLDEST, &options, &PREPARE)), None);
    assert_eq!(Envelope::open(&bytes), Some(Envelope { options, call }));
}
