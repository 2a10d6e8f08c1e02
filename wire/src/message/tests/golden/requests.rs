//! Golden samples of the requests that can gain options.

use super::*;
use crate::codec::DecodeError;
use crate::level::Level;
use crate::message::caches::Scope;
use crate::message::data::{Call, Kind, Pattern, TransactionId, Wanted};
use crate::message::envelope::{CommitOptions, Envelope};
use crate::message::fetch::{Fetch, Hold, Pinning, Selector, Times};
use crate::message::query::{List, Query, Watch};
use crate::message::reservation::{Check, Guard, Reserve, Reserved};

fn reserved() -> Reserved {
    Reserved { slots: SLOTS, scope: Scope { prefix: text("p"), ..Scope::default() }, since: LogIndex(9) }
}

#[test]
fn queries_have_only_the_options_that_differ_from_their_defaults() {
    let keys = vec![Wanted { key: text("k"), needs_value: true }];
    let fetch = Fetch {
        keys: keys.clone(),
        selections: vec![Selector::Parts(0), Selector::Pin(0, Pinning::AsOf(LogIndex(9)))],
        is_plain: true,
        is_peek: true,
        is_look: true,
        reserves: true,
        times: Times::Moment,
        latch: Some((NONCE, Hold::Millis(1000))),
    };
    let list = List::of(SLOTS, text("p"), Some(text("pa")), 1000);
    let watch = Watch::of(SLOTS, HistoryId(1), Pattern::Prefix(text("p")), Some(LogIndex(9)));
    let check_all = Check {
        slots: SLOTS,
        keys: vec![(text("k"), LogIndex(8))],
        scopes: vec![reserved()],
        latch: Some((NONCE, LogIndex(7))),
        excludes_readers: true,
    };
    let samples = [
        (Fetch::of(keys).into(), "49 01 01 'k' 01 00"),
        (
            fetch.into(),
            "49 01 01 'k' 01 01 02 02 00 03 00 02 09 02 01 03 01 04 01 05 01 06 03 07 01 0102030405060708 01 43e8 00",
        ),
        (
            Query::List(List {
                values: true,
                is_typed: true,
                omits_locks: true,
                is_of_emptied: true,
                ..list
            }),
            "4a 0000 1fff 43e8 01 01 'p' 02 01 02 'pa' 03 01 04 01 05 01 06 01 00",
        ),
        (
            Query::Watch(Watch { wait_ms: 1000, is_typed: true, is_whole: true, ..watch }),
            "4b 0000 1fff 01 02 01 'p' 01 01 09 02 43e8 03 01 04 01 00",
        ),
        (
            Query::Reserve(Reserve {
                slots: SLOTS,
                scopes: vec![reserved().scope],
                latch: Some(NONCE),
                keys: vec![text("k")],
            }),
            "4c 0000 1fff 01 00 01 'p' 01 01 0102030405060708 02 01 01 'k' 00",
        ),
        (
            Query::Check(check_all),
            "4d 0000 1fff 01 01 01 'k' 08 02 01 0000 1fff 00 01 'p' 09 03 01 0102030405060708 07 04 01 00",
        ),
        (Query::Release { latch: NONCE, key: text("k") }, "4e 0102030405060708 01 'k'"),
        (Query::Progress(text("k")), "4f 01 'k'"),
    ];
    check(&samples);
    for (query, notation) in samples {
        let bytes = query.to_command(Level::LATEST);
        assert_eq!(bytes, unhex(notation));
        assert_eq!(
            (Kind::of(&bytes), Query::is_watch(&bytes)),
            (Kind::Query, matches!(query, Query::Watch(_)))
        );
    }
}

#[test]
fn an_envelope_precedes_its_call() {
    let id = TransactionId { session: SESSION, seq: 7, primary: Slot(0x102) };
    let call = Call::Prepare { id, timeout_ms: 1000, growth: 0, keys: Vec::new() };
    let options = CommitOptions {
        latch: Some(NONCE),
        guard: Guard { since: LogIndex(8), keys: vec![0, 3], scopes: vec![reserved()] },
        is_merged: true,
        is_immediate: true,
        is_draining: true,
        ..CommitOptions::default()
    };
    let bytes = Envelope::encode_call(Level::LATEST, &options, &call);
    let header = "50 01 01 0102030405060708 02 08 02 00 03 01 0000 1fff 00 01 'p' 09 03 01 04 01 06 01 00";
    assert_eq!(bytes, [&unhex(header)[..], &encode_whole(&call)].concat());
    assert_eq!(
        (Kind::of(&bytes), Envelope::open(&bytes)),
        (Kind::Call, Some(Envelope { options, call: encode_whole(&call) }))
    );
}

#[test]
fn an_option_of_a_later_release_is_refused_by_its_number() {
    assert_eq!(Query::of(&unhex("49 00 63 01 00").into()), Err(DecodeError::UnknownOption("Fetch", 0x63)));
    let error = Envelope::of(&unhex("50 63 01 00").into()).unwrap().unwrap_err();
    assert_eq!(Refusal::from(error), Refusal::UnknownOption(0x63));
}
