//! Golden samples of the operations of feature level 3. Calls are stored in logs, and decisions in
//! checkpoints.

use super::*;
use crate::database::Database;
use crate::message::blind_write::{BlindWrite, Elements};
use crate::message::caches::Victim;
use crate::message::census::{Census, KeyCounts};
use crate::message::data::*;
use crate::message::flush::Flush;
use crate::message::query::Query;
use crate::message::rows::Type;
use crate::message::tracking::{CachedKey, Prefixes, Step, TrackRequest};

/// Encodes as `05 40c8 07 0102`.
const ID: TransactionId = TransactionId { session: SESSION, seq: 7, primary: Slot(0x102) };

/// Encodes as `01 'v' 05 09 01 43e8`.
fn item() -> Item {
    Item { value: text("v"), version: VERSION, ttl_ms: Some(1000), date: None }
}

/// Encodes as `01 01 'k' 01`.
fn wanted() -> Vec<Wanted> {
    vec![Wanted { key: text("k"), needs_value: true }]
}

const UPDATES: &str = "03 01 'k' 05 09 01 01 'v' 01  01 'k' 05 09 02 02  01 'k' 05 09 03";

fn updates() -> Vec<Update> {
    let put = Change::Put { value: text("v"), expiry: Expiry::Keep };
    let changes = [put, Change::Expire(Expiry::Never), Change::Delete];
    changes.map(|change| Update { key: text("k"), lock: VERSION, change }).to_vec()
}

fn execute() -> (Call, String) {
    let tests = [
        (Test::Absent, "01"),
        (Test::Present, "02"),
        (Test::Value(text("v")), "03 01 'v'"),
        (Test::Version(VERSION), "04 05 09"),
        (Test::AtLeast(-1), "05 ff*8"),
        (Test::AtMost(1), "06 00*7 01"),
    ];
    let actions = [
        (Action::Get, "01"),
        (Action::Inspect, "02"),
        (Action::Put { value: text("v"), expiry: Expiry::After(1000) }, "03 01 'v' 03 43e8"),
        (Action::Delete, "04"),
        (Action::Increment(-2), "05 ff*7 fe"),
        (Action::Expire(Expiry::Never), "06 02"),
        (Action::Touch(Expiry::Never), "07 02"),
    ];
    let (conditions, tested): (_, String) = tests
        .map(|(test, bytes)| (Condition { key: text("k"), test }, format!(" 01 'k' {bytes}")))
        .into_iter()
        .unzip();
    let (then, done): (_, String) = actions
        .map(|(action, bytes)| (Op { key: text("k"), action }, format!(" 01 'k' {bytes}")))
        .into_iter()
        .unzip();
    let transaction = Transaction { conditions, then, otherwise: Vec::new() };
    let remote = vec![Remote { key: text("r"), locked: Locked { lock: VERSION, item: None } }];
    let call = Call::Execute { session: SESSION, seq: 7, ack_below: 6, transaction, remote };
    (call, format!("10 05 40c8 07 06 06{tested} 07{done} 00 01 01 'r' 05 09 00"))
}

fn add(elements: Elements) -> Call {
    Call::Add { session: SESSION, seq: 7, ack_below: 6, write: BlindWrite::new(text("k"), elements) }
}

fn calls() -> Vec<(Call, &'static str)> {
    let subscribe =
        Call::Subscribe { slots: SLOTS, pattern: Pattern::Key(text("k")), from: Some(LogIndex(9)) };
    borrowed(vec![
        execute(),
        (
            Call::Prepare { id: ID, timeout_ms: 1000, growth: 3, keys: wanted() },
            "11 05 40c8 07 0102 43e8 03 01 01 'k' 01".to_owned(),
        ),
        (
            Call::Finish { id: ID, updates: updates(), unchanged: vec![text("u")] },
            format!("12 05 40c8 07 0102 {UPDATES} 01 01 'u'"),
        ),
        (Call::Recover { id: ID }, "13 05 40c8 07 0102".to_owned()),
        (subscribe, "14 0000 1fff 01 01 'k' 01 09".to_owned()),
        (Call::Tick { free: 32 }, "15 20".to_owned()),
        (Call::EndSession { session: SESSION, below: LogIndex(9) }, "16 05 40c8 09".to_owned()),
        (Call::SetOrigin { origin: 1000, outage: 9 }, "40 43e8 09".to_owned()),
        (Call::TrimHistory, "17".to_owned()),
        (
            Call::ExpireFields(vec![DueFields { key: text("k"), named: vec![text("f")], earliest: 3 }]),
            "45 01 01 'k' 01 01 'f' 03".to_owned(),
        ),
        (
            Call::Evict(vec![Victim { key: text("k"), version: VERSION, is_volatile: true }]),
            "1a 01 01 'k' 05 09 01".to_owned(),
        ),
        (
            Call::Flush {
                session: SESSION,
                seq: 7,
                ack_below: 6,
                flush: Flush::new(Slot(258), Database::all().zip([text("p"), text("")])).unwrap(),
            },
            "1b 05 40c8 07 06 0102 02 00 01 'p' 01 00".to_owned(),
        ),
        (
            Call::Flush {
                session: SESSION,
                seq: 7,
                ack_below: 6,
                flush: Flush { slot: Slot(258), scopes: Vec::new(), spares_locks: true },
            },
            "1b 05 40c8 07 06 8102 00".to_owned(),
        ),
        (
            Call::Execute {
                session: SESSION,
                seq: 7,
                ack_below: 6,
                transaction: Transaction {
                    conditions: vec![Condition { key: text("k"), test: Test::Flushable }],
                    ..Transaction::default()
                },
                remote: Vec::new(),
            },
            "10 05 40c8 07 06 01 01 'k' 07 00 00 00".to_owned(),
        ),
        (
            add(Elements::Fields(vec![(text("f"), text("v"))])),
            "1c 05 40c8 07 06 01 'k' 01 01 01 'f' 01 'v'".to_owned(),
        ),
        (add(Elements::Members(vec![text("m")])), "1c 05 40c8 07 06 01 'k' 02 01 01 'm'".to_owned()),
        (
            add(Elements::Scores(vec![(1.5_f64.to_bits(), text("m"))])),
            "1c 05 40c8 07 06 01 'k' 03 01 3ff8000000000000 01 'm'".to_owned(),
        ),
        (add(Elements::Front(vec![text("e")])), "1c 05 40c8 07 06 01 'k' 04 01 01 'e'".to_owned()),
        (add(Elements::Back(vec![text("e")])), "1c 05 40c8 07 06 01 'k' 05 01 01 'e'".to_owned()),
    ])
}

fn queries() -> Vec<(Query, &'static str)> {
    vec![
        (Query::Count { slots: SlotRange { first: Slot(1), last: Slot(2) } }, "24 0001 0002"),
        (Query::Census { slot: Slot(2) }, "31 0002"),
    ]
}

fn decisions() -> Vec<(Decision, &'static str)> {
    let results =
        vec![OpResult::Got(Some(item())), OpResult::Done { previous: Some(VERSION) }, OpResult::Number(3)];
    let local = |verdict, bytes: &str| (Decision { updates: Vec::new(), verdict }, format!("00 {bytes}"));
    borrowed(vec![
        local(Verdict::Then(results), "01 03 01 01 01 'v' 05 09 01 43e8 02 01 05 09 03 00*7 03"),
        local(Verdict::Failed(Failure::NotANumber(text("k"))), "03 01 01 'k'"),
        local(Verdict::Failed(Failure::Overflow(text("k"))), "03 02 01 'k'"),
        local(Verdict::Failed(Failure::TooLarge), "03 03"),
        (
            Decision { updates: updates(), verdict: Verdict::Otherwise(Vec::new()) },
            format!("{UPDATES} 02 00"),
        ),
    ])
}

pub(super) fn outcomes() -> Vec<(Outcome, &'static str)> {
    let (at, key) = (LogIndex(9), text("k"));
    let kinds = [EventKind::Put(text("v")), EventKind::Deleted, EventKind::Expired];
    let events = kinds.map(|kind| Event { key: key.clone(), version: VERSION, kind }).to_vec();
    let responses = [
        (Response::Items { at, items: vec![None] }, "01 09 01 00"),
        (Response::TooLarge, "02"),
        (
            Response::Prepared(vec![Locked { lock: VERSION, item: Some(item()) }]),
            "03 01 05 09 01 01 'v' 05 09 01 43e8",
        ),
        (Response::Finished { id: ID, slot: Some(Slot(3)) }, "04 05 40c8 07 0102 01 0003"),
        (Response::Recovered { id: ID, updates: Vec::new() }, "05 05 40c8 07 0102 00"),
        (
            Response::Page { at, entries: vec![Listed { key, item: item() }], more: true },
            "06 09 01 01 'k' 01 'v' 05 09 01 43e8 01",
        ),
        (
            Response::Changes { next: at, events: events.clone() },
            "07 09 03 01 'k' 05 09 01 01 'v' 01 'k' 05 09 02 01 'k' 05 09 03",
        ),
        (Response::HistoryLost, "08"),
        (Response::TooManyWatchers, "09"),
        (Response::Skipped(text("k")), "0a 01 'k'"),
        (
            Response::Observed {
                at,
                keys: vec![Observed::Present(item()), Observed::Absent { unset_from: at }],
            },
            "0b 09 02 01 01 'v' 05 09 01 43e8 02 09",
        ),
        (Response::Count(3), "0c 03"),
        (
            Response::TypedPage {
                at: LogIndex(3),
                entries: vec![TypedEntry {
                    listed: Listed { key: text("k"), item: item() },
                    kind: Some(Type::List),
                }],
                more: true,
            },
            "0f 03 01 01 'k' 01 'v' 05 09 01 43e8 01 02 01",
        ),
        (
            Response::TypedChanges {
                next: at,
                events: events[..2].to_vec(),
                types: vec![Some(Type::List), None],
            },
            "11 09 02 01 'k' 05 09 01 01 'v' 01 'k' 05 09 02 02 01 02 00",
        ),
        (
            Response::Census(Census {
                slots: SLOTS,
                databases: vec![KeyCounts { keys: 3, expiring: 2, mean_ttl_ms: 1000 }],
            }),
            "10 0000 1fff 01 03 02 43e8",
        ),
    ];
    let mut samples = responses.map(|(response, bytes)| (response.into(), format!("0a {bytes}"))).to_vec();
    samples.push((Outcome::Executed { at: VERSION, decision: text("d") }, "09 05 09 01 'd'".to_owned()));
    borrowed(samples)
}

pub(super) fn all_bytes() -> impl Iterator<Item = Vec<u8>> {
    let calls = calls().into_iter().map(|(_, bytes)| bytes);
    let queries = queries().into_iter().map(|(_, bytes)| bytes);
    let replies = outcomes().into_iter().map(|(_, bytes)| unhex(&format!("01 404d 00 {bytes}")));
    calls.chain(queries).chain(decisions().into_iter().map(|(_, bytes)| bytes)).map(unhex).chain(replies)
}

#[test]
fn calls_and_queries_match_golden_bytes_and_do_not_decode_as_commands() {
    check(&calls());
    check(&queries());
    for (call, _) in calls() {
        let bytes = encode_whole(&call);
        assert_eq!((Kind::of(&bytes), read::<Command>(&bytes).ok()), (Kind::Call, None));
        assert_eq!(Call::is_prepare(&bytes), matches!(call, Call::Prepare { .. }));
        assert_eq!(Call::is_execute(&bytes), matches!(call, Call::Execute { .. }));
        assert_eq!(Call::is_add(&bytes), matches!(call, Call::Add { .. }));
        assert_eq!(Call::is_flush(&bytes), matches!(call, Call::Flush { .. }));
        assert_eq!(Call::is_subscribe(&bytes), matches!(call, Call::Subscribe { .. }));
    }
    for (query, _) in queries() {
        assert_eq!(Kind::of(&encode_whole(&query)), Kind::Query);
    }
}

#[test]
fn track_requests_match_golden_bytes() {
    let track = |step| TrackRequest { step, slots: SlotRange { first: Slot(1), last: Slot(2) } };
    let keys = vec![CachedKey { key: text("k"), at: LogIndex(10), version: Some(VERSION), expires: true }];
    let prefixes = Some(Prefixes { generation: 3, list: vec![text("p")] });
    let samples = [
        (track(Step::Open { nonce: 7 }), "3c 0000000000000007 0001 0002"),
        (
            track(Step::Add { token: 7, number: 6, keys, prefixes }),
            "3d 0000000000000007 06 01 01 'k' 0a 01 05 09 01 01 03 01 01 'p' 0001 0002",
        ),
        (track(Step::Poll { token: 7, from: 4, wait_ms: 1000 }), "3e 0000000000000007 04 43e8 0001 0002"),
    ];
    assert!(samples.iter().all(|(request, _)| TrackRequest::matches(&encode_whole(request))));
    check(&samples);
}

#[test]
fn wait_query_and_its_response_match_golden_bytes() {
    let keys = [None, Some(LogIndex(5))].map(|seen| AwaitedKey { key: text("k"), seen });
    let query = Query::Wait { keys: keys.into(), wait_ms: 1000 };
    check(&[(query, "2f 02 01 'k' 00 01 'k' 01 05 43e8")]);
    check(&[(Query::AwaitRelease { key: text("k"), wait_ms: 1000 }, "43 01 'k' 43e8")]);
    check(&[(Response::Woken(vec![0, 3]), "0e 02 00 03")]);
}

#[test]
fn instants_and_leases() {
    use crate::message::data::{Date, Moment};
    use crate::message::fetch::Selector;

    let date = Date::new(7);
    check(&[(Expiry::Since { time: 1000, ttl_ms: 0, date }, "05 43e8 00 01 0000000000000007")]);
    check(&[(Selector::DueAt(3, 1000), "04 03 43e8")]);
    let moment = Moment { time: 1000, date: None };
    check(&[
        (
            Response::Timed {
                moment,
                at: LogIndex(5),
                keys: Vec::new(),
                excerpts: Vec::new(),
                emptied: vec![2],
            },
            "18 43e8 00 05 00 00 01 02",
        ),
        (Response::Queued(9), "19 09"),
    ]);
    check(&[(Test::Lease, "08"), (Test::Lock { place: Some(9) }, "09 01 09")]);
    check(&[(Query::AwaitTurn { key: text("k"), wait_ms: 1000, place: None }, "47 01 'k' 43e8 00")]);
    check(&[(Call::Resume { origin: 1000, outage: 9 }, "48 43e8 09")]);
}

#[test]
fn call_and_query_results_match_golden_bytes() {
    check(&decisions());
    check(&outcomes());
    has_all_kinds(&outcomes()[..12], 1, 12);
    for (decision, _) in decisions() {
        assert_eq!(Decision::has_updates(&encode_whole(&decision)), !decision.updates.is_empty());
    }
}

#[test]
fn timestamped_entries_and_snapshot_table_parts_match_golden_bytes() {
    assert_eq!(stamp(1000, b"x"), unhex("06 43e8 'x'"));
    assert_eq!(unstamp(&unhex("06 43e8 'x'")), Some((1000, &b"x"[..])));
    assert_eq!(unstamp(&unhex("06 00 'x'")), None);
    check(&[(Part::Table { table: 3, from: text("k") }, "04 03 01 'k'")]);
}

#[test]
fn posts_and_feeds_match_golden_bytes() {
    check(&[(Action::Post { feed: Feed::Messages, payload: text("m") }, "0a 01 01 'm'")]);
    check(&[(Pattern::Feed(Feed::Roster), "03 02"), (Pattern::Feed(Feed::Expiries), "03 03")]);
}

#[test]
fn a_time_to_live_outside_its_range_is_invalid() {
    for ms in [0, TTL_MAX_MS + 1, u64::MAX] {
        assert!(read::<Expiry>(&encode_whole(&Expiry::After(ms))).is_err());
    }
}

#[test]
fn dates_match_golden_bytes() {
    check(&[(Expiry::of(Some(1000), Date::new(0x0102)), "04 43e8 00*6 0102")]);
    let (plain, dated) = (encode_whole(&item()), Item { date: Date::new(7), ..item() });
    let start = plain.strip_suffix(b"\x01\x43\xe8").unwrap();
    assert_eq!(encode_whole(&dated), [start, b"\x02\x43\xe8", &7_u64.to_be_bytes()].concat());
    assert_eq!(read::<Item>(&encode_whole(&dated)), Ok(dated));
    for end in [&b"\x02\x43\xe8\0\0\0\0\0\0\0\0"[..], b"\x03\x43\xe8"] {
        assert!(read::<Item>(&[start, end].concat().into()).is_err());
    }
}
