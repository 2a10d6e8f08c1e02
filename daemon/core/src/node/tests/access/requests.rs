//! Runs every request as a confined user against the marked data of others.
//!
//! The decoders say which requests exist, so a new one fails [`the_samples_cover_every_tag`] until it has a sample.

use haystack_wire::codec::Decode;
use haystack_wire::ids::{LogIndex, Version};
use haystack_wire::message::blind_write::{BlindWrite, Elements};
use haystack_wire::message::client::Expect;
use haystack_wire::message::data::{
    self, Action, AwaitedKey, Call, Condition, Expiry, Feed, Kind, Locked, Op, Remote, Test, Transaction,
    TransactionId, Update, Wanted,
};
use haystack_wire::message::download::Token;
use haystack_wire::message::envelope::{CommitOptions, Envelope};
use haystack_wire::message::fetch::{Fetch, Hold};
use haystack_wire::message::flush::Flush;
use haystack_wire::message::large::{Expected, LargeCall, Part, Piece, Share, Step, Target};
use haystack_wire::message::patch::Patch;
use haystack_wire::message::query::List;
use haystack_wire::message::query::Watch;
use haystack_wire::message::reservation::{Check, Reserve};
use haystack_wire::message::rows::{Base, Edit, Index, RowState, Type};

use super::*;
use crate::group::confine;

/// The user has all rights, so only its keys confine it. In database 0, `{` also matches all stored keys of other databases.
const GRANT: (&str, &[&str]) = ("read,write,admin,db=0,db=5", &["own/", "{"]);

pub(super) fn blind_write(key: &Bytes) -> BlindWrite {
    BlindWrite::new(key.clone(), Elements::Back(vec!["element".into()]))
}

/// Samples of all requests, by what a confined user may do with them.
struct Samples {
    /// Each names the tested key in one place, and needs access to it.
    keyed: Vec<RequestBody>,
    /// These reach other keys than they name.
    unconfined: Vec<RequestBody>,
    /// These name no data. `sessions.rs` tests those with an ID.
    keyless: Vec<RequestBody>,
}

fn samples(key: &Bytes, partition: &Partition, session: SessionId) -> Samples {
    let own = || Bytes::from("own/key");
    let key = || key.clone();
    let slots = partition.slots();
    let history = partition.history;
    let id = TransactionId { session, seq: 1, primary: slots.first };
    let lock = Version { group: partition.group, index: LogIndex(1) };
    let share = Share { slots, below: LogIndex(1) };
    let wanted = || Vec::from([own(), key()].map(|key| Wanted { key, needs_value: true }));
    let moved = || {
        let base = Base::Moved(key());
        Box::new(Edit {
            kind: Type::List,
            base,
            metadata: Bytes::new(),
            expiry: Expiry::Never,
            rows: Vec::new(),
        })
    };
    let adopted = || Box::new(Edit { base: Base::Adopted(key()), ..*moved() });
    let patched = || {
        Box::new(Patch { source: Some(key()), len: 0, growth: 0, expiry: Expiry::Never, runs: Vec::new() })
    };
    let write = |write| command(&Command::Write { session, seq: 1, ack_below: 1, write });
    let call = |transaction, remote| Call::Execute { session, seq: 1, ack_below: 1, transaction, remote };
    let execute = |transaction| command(&call(transaction, Vec::new()));
    let delete_own = || Transaction::single(own(), Action::Delete);
    let finish = |key, change| {
        command(&Call::Finish { id, updates: vec![Update { key, lock, change }], unchanged: Vec::new() })
    };
    let large = |call: LargeCall| RequestBody::Command(call.to_command());
    let stage_call = |key, step| {
        let pieces = vec![Piece { key, expected: Expected::Any, step, is_last: true }];
        LargeCall::Stage { id, growth: 0, is_draining: false, parts: vec![Part { number: 0, pieces }] }
    };
    let stage = |key, step| large(stage_call(key, step));
    let enveloped = |call: Bytes| {
        RequestBody::Command(Envelope::wrap(
            Level::LATEST,
            &CommitOptions { latch: Some(1), ..CommitOptions::default() },
            &call,
        ))
    };
    let watch = |pattern| command(&Query::Watch(Watch::of(slots, history, pattern, None)));
    let changes = |pattern| {
        command(&Query::Watch(Watch {
            is_typed: true,
            ..Watch::of(slots, history, pattern, Some(LogIndex(1)))
        }))
    };
    let whole = |pattern| {
        command(&Query::Watch(Watch {
            is_whole: true,
            ..Watch::of(slots, history, pattern, Some(LogIndex(1)))
        }))
    };
    let post = Step::Fragment { target: Target::Post(Feed::Messages), len: 1, bytes: "m".into() };
    let token = Token { node: NodeId([1; 16]), secret: 1 };
    let keyed = vec![
        RequestBody::Get { key: key(), stale: false },
        RequestBody::Get { key: key(), stale: true },
        write(Write::Put { key: key(), value: "x".into() }),
        write(Write::Delete { key: key() }),
        write(Write::Cas { key: key(), expect: Expect::Absent, value: "x".into() }),
        execute(Transaction::single(key(), Action::Get)),
        execute(Transaction {
            conditions: vec![Condition { key: key(), test: Test::Present }],
            ..delete_own()
        }),
        execute(Transaction { otherwise: vec![Op { key: key(), action: Action::Delete }], ..delete_own() }),
        execute(Transaction::single(own(), Action::Edit(moved()))),
        execute(Transaction::single(own(), Action::Edit(adopted()))),
        execute(Transaction::single(own(), Action::Patch(patched()))),
        finish(own(), data::Change::Patch(patched())),
        command(&call(delete_own(), vec![Remote { key: key(), locked: Locked { lock, item: None } }])),
        enveloped(encode_whole(&call(Transaction::single(key(), Action::Get), Vec::new()))),
        command(&Call::Prepare { id, timeout_ms: 1000, growth: 0, keys: wanted() }),
        finish(key(), data::Change::Delete),
        finish(own(), data::Change::Edit(moved())),
        command(&Call::Finish { id, updates: Vec::new(), unchanged: vec![key()] }),
        command(&Call::Add { session, seq: 1, ack_below: 1, write: blind_write(&key()) }),
        stage(key(), Step::Keep),
        stage(own(), Step::Move(key())),
        stage(own(), Step::Change(data::Change::Edit(moved()))),
        enveloped(stage_call(key(), Step::Keep).to_command()),
        command(&Query::Fetch(Fetch::plain(wanted()))),
        command(&Query::Fetch(Fetch::of(wanted()))),
        command(&Query::AwaitRelease { key: key(), wait_ms: 0 }),
        command(&Query::AwaitTurn { key: key(), wait_ms: 0, place: None }),
        command(&Query::IdleTime(key())),
        command(&Query::Wait { keys: vec![AwaitedKey { key: key(), seen: None }], wait_ms: 0 }),
        command(&Query::List(List { values: true, ..List::of(slots, key(), None, 1000) })),
        command(&Query::List(List { is_typed: true, values: true, ..List::of(slots, key(), None, 1000) })),
        command(&Query::List(List { omits_locks: true, ..List::of(slots, key(), None, 1000) })),
        command(&Query::List(List { is_of_emptied: true, ..List::of(slots, key(), None, 1000) })),
        RequestBody::Command(Query::Fetch(Fetch::peek(wanted())).to_command(Level::OLDEST)),
        watch(Pattern::Key(key())),
        watch(Pattern::Prefix(key())),
        whole(Pattern::Key(key())),
        whole(Pattern::Prefix(key())),
        changes(Pattern::Key(key())),
        changes(Pattern::Prefix(key())),
        command(&Query::Fetch(Fetch::peek(wanted()))),
        command(&Query::Fetch(Fetch { latch: Some((1, Hold::Millis(1))), ..Fetch::of(wanted()) })),
        command(&Query::Release { latch: 1, key: key() }),
        command(&Query::Progress(key())),
        DownloadRequest::Wrapped(RequestBody::Get { key: key(), stale: false }).to_body(),
    ];
    let flush = Flush::new(slots.first, [(Database::default(), Bytes::new())]).unwrap();
    let unconfined = vec![
        RequestBody::Scan { slots, after: None, limit: 1000 },
        command(&Command::ExpireSessions { sessions: vec![session] }),
        execute(Transaction::single(own(), Action::Post { feed: Feed::Messages, payload: "m".into() })),
        command(&Call::ExecuteFor {
            after: Vec::new(),
            receipts: Vec::new(),
            session,
            seq: 1,
            ack_below: 1,
            transaction: delete_own(),
            remote: Vec::new(),
        }),
        command(&Call::Recover { id }),
        command(&Call::Subscribe { slots, pattern: Pattern::Prefix("{".into()), from: None }),
        command(&Call::Flush { session, seq: 1, ack_below: 1, flush }),
        command(&Call::Tick { free: 1 }),
        command(&Call::EndSession { session, below: LogIndex(1) }),
        command(&Call::TrimHistory),
        command(&Call::Evict(Vec::new())),
        command(&Call::ExpireFields(Vec::new())),
        command(&Call::SetOrigin { origin: 1, outage: 1 }),
        command(&Call::Resume { origin: 1, outage: 1 }),
        stage(own(), post),
        large(LargeCall::Report { id, slots }),
        large(LargeCall::Slice { id, share, work: 1, serial: 0 }),
        large(LargeCall::HidingSlice { id, share, work: 1, serial: 0 }),
        large(LargeCall::Forget { id }),
        watch(Pattern::Feed(Feed::Messages)),
        changes(Pattern::Feed(Feed::Expiries)),
        command(&Query::Count { slots }),
        command(&Query::Census { slot: slots.first }),
        command(&Query::Owner(id)),
        command(&Query::Reserve(Reserve { slots, scopes: Vec::new(), latch: None, keys: Vec::new() })),
        command(&Query::Check(Check::of(slots))),
    ];
    let owner = Caller::TRUSTED.principal;
    let keyless = vec![
        command(&Command::OpenSession),
        command(&Command::OpenSessionAs(owner)),
        command(&Command::Resolve { session, seq: 1, key: key() }),
        command(&Command::CloseSession { session, ack_below: 1 }),
        large(LargeCall::Open { primary: slots.first, slots: Vec::new() }),
        large(LargeCall::OpenAs { owner, primary: slots.first, slots: Vec::new() }),
        large(LargeCall::Renew { id }),
        large(LargeCall::Abort { id }),
        large(LargeCall::Decide { session, seq: 1, ack_below: 1, id, shares: Vec::new() }),
        DownloadRequest::Piece { token, number: 0 }.to_body(),
        DownloadRequest::End(token).to_body(),
    ];
    Samples { keyed, unconfined, keyless }
}

/// The tags that a type's decoder knows.
pub(super) fn tags<T: Decode>(name: &'static str) -> impl Iterator<Item = u8> {
    (0..=u8::MAX).filter(move |tag| {
        decode_whole::<T>(&vec![*tag].into(), "").err() != Some(DecodeError::Invalid(name))
    })
}

#[test]
fn the_samples_cover_every_tag() {
    let lab = Lab::start();
    let key = stored(5, "own/other");
    let partition = lab.partition(&key);
    let session = SessionId { group: partition.group, index: LogIndex(1) };
    let Samples { keyed, unconfined, keyless } = samples(&key, &partition, session);
    let grant = Grant::from_words(GRANT.0, GRANT.1.iter().map(|it| Bytes::from(*it)).collect()).unwrap();
    let check = |body: &RequestBody| {
        confine(
            &grant,
            &Request { id: 0, group: partition.group, history: partition.history, body: body.clone() },
        )
    };
    // With a key inside the grant, they pass. Their refusals in the other tests are therefore due to the key.
    keyed.iter().chain(&keyless).for_each(|body| assert_matches!(check(body), Ok(_), "{body:?}"));

    let all = [keyed, unconfined, keyless].concat();
    tags::<RequestBody>("RequestBody")
        .for_each(|tag| assert!(all.iter().any(|it| encode_whole(it)[0] == tag), "{tag}"));
    let has = |start: &[u8]| {
        all.iter().any(|it| matches!(it, RequestBody::Command(bytes) if bytes.starts_with(start)))
    };
    let known = tags::<Command>("Command")
        .chain(tags::<Call>("Call"))
        .chain(tags::<Query>("Query"))
        .chain(tags::<DownloadRequest>("DownloadRequest"));
    known.for_each(|tag| assert!(has(&[tag]), "the request {tag} has no sample"));
    let large = LargeCall::Open { primary: Slot(0), slots: Vec::new() }.to_command()[0];
    tags::<LargeCall>("LargeCall")
        .for_each(|tag| assert!(has(&[large, tag]), "the large call {tag} has no sample"));
    // Requests of any other type, such as those of backups and gateways, are refused whatever they contain.
    for tag in (0..=u8::MAX).filter(|tag| !has(&[*tag])) {
        let expected =
            if Kind::of(&[tag]) == Kind::Query { Denial::AllKeys.into() } else { Refusal::Malformed };
        assert_eq!(check(&RequestBody::Command(vec![tag].into())), Err(expected), "{tag}");
    }
}

/// Starts a cluster with keys that lie outside the grant in each possible way. Returns them, and the user's key file.
fn start_with_marked_data() -> (Lab, Vec<Bytes>, String) {
    let mut lab = Lab::start();
    let places =
        [(0, "other"), (5, "other"), (3, "own/key"), (0, "{haystack.claims.a}"), (5, "{haystack.claims.a}")];
    let marked = Vec::from(places.map(|(database, name)| stored(database, name)));
    let file = lab.add_user("shop", GRANT.0, GRANT.1);
    lab.connect_as_root();
    marked.iter().for_each(|key| lab.put(key, SECRET));
    (lab, marked, file)
}

#[test]
fn every_request_for_other_keys_is_refused_by_leaders_and_followers() {
    let (mut lab, marked, file) = start_with_marked_data();
    let state = |lab: &Lab| {
        let stores = lab.sim.node(0).groups().filter_map(Group::store);
        Vec::from_iter(stores.map(|store| (store.keys().scan(None, usize::MAX), store.locks().count())))
    };
    lab.turn();
    let before = state(&lab);
    for key in &marked {
        for at in lab.entrances(key) {
            lab.connect(&file, at);
            let session = lab.open(key);
            let Samples { keyed, unconfined, .. } = samples(key, &lab.partition(key), session);
            let mut bodies = [keyed, unconfined].concat();
            let is_plain =
                |it: &&RequestBody| !matches!(it, RequestBody::Command(it) if DownloadRequest::matches(it));
            let wrap = |body: &RequestBody| DownloadRequest::Wrapped(body.clone()).to_body();
            bodies.extend(Vec::from_iter(bodies.iter().filter(is_plain).map(wrap)));
            for (body, outcome) in bodies.iter().zip(lab.ask_all(key, &bodies)) {
                assert_matches!(outcome, Outcome::Refused(Refusal::Denied(_)), "{body:?}");
            }
        }
    }
    assert_eq!(state(&lab), before);
}

#[test]
fn listings_and_watches_of_a_granted_prefix_omit_the_other_keys_that_it_matches() {
    let (mut lab, _, file) = start_with_marked_data();
    let key = stored(5, "{own}");
    // These names sort before and after the hidden keys of database 0, and lie in the partition of database 5.
    let is_there = |name: &Bytes| lab.partition(name).group == lab.partition(&key).group;
    let shown =
        ["{a", "{z"].map(|start| (0..).map(|n| Bytes::from(format!("{start}{n}"))).find(is_there).unwrap());
    let polls = [0, 5].map(|database| lab.watch(&key, stored(database, "{")));
    let hidden = stored(5, "{haystack.claims.b}");
    for written in [&shown[0], &hidden, &key, &shown[1]] {
        lab.put(written, SECRET);
    }
    let slots = lab.partition(&key).slots();
    for at in lab.entrances(&key) {
        lab.connect(&file, at);
        for (database, poll, expected) in
            [(0, &polls[0], &shown[..]), (5, &polls[1], std::slice::from_ref(&key))]
        {
            let Outcome::Response(response) = lab.ask(&key, poll.clone()) else { panic!("no changes") };
            let Response::Changes { events, .. } = *response else { panic!("{response:?}") };
            assert_eq!(Vec::from_iter(events.into_iter().map(|event| event.key)), expected);

            for limit in [1, 1000] {
                let mut listed = Vec::new();
                let mut after = None;
                loop {
                    let list = Query::List(List {
                        values: true,
                        ..List::of(slots, stored(database, "{"), after, limit)
                    });
                    let Outcome::Response(response) = lab.ask(&key, command(&list)) else {
                        panic!("no page")
                    };
                    after = match *response {
                        Response::Skipped(end) => {
                            assert_eq!(end.last(), Some(&u8::MAX), "the page names a hidden key");
                            Some(end)
                        }
                        Response::Page { entries, more, .. } => {
                            listed.extend(entries.into_iter().map(|entry| entry.key));
                            listed.last().cloned().filter(|_| more)
                        }
                        other => panic!("{other:?}"),
                    };
                    if after.is_none() {
                        break;
                    }
                }
                assert_eq!(listed, expected);
            }
        }
    }
}

#[test]
fn a_draft_is_granted_with_the_key_that_it_is_for() {
    let mut lab = Lab::start();
    let file = lab.add_user("shop", "read,write,db=0,db=5", &[]);
    lab.connect(&file, 0);
    let draft = |tag: &str, key: &[u8]| {
        Bytes::from([format!("{{haystack.draft.{tag}}}0123456789abcdef").as_bytes(), key].concat())
    };
    lab.put(&draft("7", &stored(5, "k")), "v");
    for key in
        [draft("7", &stored(3, "k")), draft("7", b""), draft("7", b"{haystack.claims.a}"), draft("-7", b"k")]
    {
        let outcome = lab.ask(&key, RequestBody::Get { key: key.clone(), stale: false });
        assert_matches!(outcome, Outcome::Refused(Refusal::Denied(_)), "{key:?}");
    }
}

#[test]
fn a_collection_in_another_database_does_not_fail_a_listing() {
    let mut lab = Lab::start();
    let [zero, five] =
        [("zero", "read,db=0"), ("five", "read,db=5")].map(|(name, it)| lab.add_user(name, it, &[]));
    let key = stored(5, "{set}");
    lab.connect_as_root();
    let rows = vec![RowState { index: Index::Names, subkey: "member".into(), value: Some(Bytes::new()) }];
    let edit =
        Edit { kind: Type::Set, base: Base::Empty, metadata: Bytes::new(), expiry: Expiry::Never, rows };
    let transaction = Transaction::single(key.clone(), Action::Edit(Box::new(edit)));
    let session = lab.open(&key);
    lab.ask(&key, command(&Call::Execute { session, seq: 1, ack_below: 1, transaction, remote: Vec::new() }));

    let slots = lab.partition(&key).slots();
    let list = |database| {
        command(&Query::List(List { values: true, ..List::of(slots, stored(database, "{"), None, 1000) }))
    };
    lab.connect(&five, 0);
    assert_eq!(lab.ask(&key, list(5)), Outcome::Refused(Refusal::Collection));
    for at in lab.entrances(&key) {
        lab.connect(&zero, at);
        let Outcome::Response(response) = lab.ask(&key, list(0)) else { panic!("no page") };
        assert_matches!(*response, Response::Page { entries, more: false, .. } if entries.is_empty());
    }
}
