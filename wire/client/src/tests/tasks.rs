//! Tests of backups, listers, watchers and leases.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use haystack_fake::cluster::Cluster;
use haystack_wire::Instant;
use haystack_wire::ids::{ClusterId, GroupId, LogIndex, NodeId, SessionId, Version};
use haystack_wire::message::backup::{BackupReply, Step};
use haystack_wire::message::client::{Outcome, Refusal, Versioned};
use haystack_wire::message::data::{Action, Event, EventKind, Item, OpResult, Pattern, Response, Verdict};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::query::List;
use haystack_wire::message::query::Query;
use haystack_wire::message::query::Watch;
use haystack_wire::message::rows::Type;
use haystack_wire::slot::slot_of;

use super::fake::{ClientSim, ms};
use crate::data::{
    Answer, Backup, BackupError, BackupOutput, Lease, LeaseState, Lister, Request, ResumeToken, Tag,
    TaskError, Watcher,
};
use crate::error::{Error, Ticket, Wait};

const START: Instant = Instant::ZERO;

fn cluster(partitions: u32) -> Cluster {
    Cluster::new(1, partitions, &[(NodeId([1; 16]), ([192, 0, 2, 1], 7400).into())])
}

fn map(partitions: u32) -> PartitionMap {
    cluster(partitions).map.unwrap()
}

fn version(index: u64) -> Version {
    Version { group: GroupId(1), index: LogIndex(index) }
}

fn store(cluster: &mut Cluster, key: String, value: &Bytes) {
    let group = cluster.map().group_of(slot_of(key.as_bytes())).unwrap();
    cluster.group(group.0).data.insert(key.into(), Versioned { value: value.clone(), version: version(1) });
}

#[test]
fn an_interrupted_backup_retries_with_back_off_until_its_period_ends() {
    let map = map(1);
    let period = Duration::from_secs(90);
    let mut backup = Backup::new(1, 1000).retry_for(period);
    let mut now = START;
    let mut holds = 0;
    while let Some(at) = backup.poll_timeout().filter(|_| holds < 100) {
        now = at;
        while let Some((tag, Request::Backup(request))) = backup.poll_request(&map, now) {
            holds += u32::from(request.step == Step::Hold);
            let outcome = match request.step {
                Step::Hold => Err(Error::Refused(Refusal::NotLeader)),
                _ => Ok(Answer::Backup(Box::new(BackupReply::Done))),
            };
            backup.handle_outcome(tag, outcome, now);
        }
        assert_eq!(backup.retry_cause(), Some(&BackupError::Unstable));
    }
    assert_eq!(backup.poll_output(), Some(BackupOutput::Failed(BackupError::Unstable)));
    assert_eq!((holds, now - START), (30, period + ms(2500)));
}

#[test]
fn a_listing_is_in_key_order_and_complete_across_splits() {
    let mut sim = ClientSim::new(1, 1, 3);
    let keys: Vec<String> = (0..3000).map(|n| format!("p/{n:04}")).collect();
    for key in keys.iter().cloned().chain(["p".into(), "q".into()]) {
        store(&mut sim.cluster(), key, &Bytes::from_static(&[0; 40]));
    }
    sim.run(200);
    let mut lister = Lister::new("p/".into(), None, true);
    let mut listed = Vec::new();
    while !lister.is_finished() {
        while let Some((tag, request)) = lister.poll_request(sim.client.map().unwrap(), sim.now) {
            let outcome = sim.request(request, 1000);
            lister.handle_outcome(tag, outcome, sim.now);
        }
        listed.extend(lister.poll_entry().unwrap().map(|entry| entry.key));
        if let count @ (100 | 1500) = listed.len() as u32 {
            sim.cluster().split(1, count);
            sim.cluster().record();
        }
    }
    assert_eq!(listed, keys);
}

#[test]
fn a_listing_of_large_values_in_many_partitions_buffers_few_of_them() {
    let mut cluster = cluster(1024);
    let map = cluster.map().clone();
    let value = Bytes::from(vec![0; 1 << 20]);
    (0..2000).for_each(|n| store(&mut cluster, format!("{n:04}"), &value));
    let mut lister = Lister::new(Bytes::new(), None, true);
    let mut listed = 0;
    let mut pages = Vec::new();
    while !lister.is_finished() {
        while let Some((tag, Request::Query(query))) = lister.poll_request(&map, START) {
            let Query::List(List { slots, .. }) = query else { panic!("not a list") };
            let outcome = cluster.group(map.group_of(slots.first).unwrap().0).query(map.epoch, query);
            let Ok(Outcome::Response(mut page)) = outcome else { panic!("refused") };
            if let Response::Page { entries, .. } = &mut *page {
                for entry in entries {
                    // The `Arc`'s reference count shows whether the lister still holds the value.
                    let held = Arc::new(value.clone());
                    pages.push(Arc::downgrade(&held));
                    entry.item.value = Bytes::from_owner(Held(held));
                }
            }
            lister.handle_outcome(tag, Ok(Answer::Response(*page)), START);
        }
        pages.retain(|held| held.strong_count() > 0);
        assert!(pages.len() <= 64, "{} MiB are buffered", pages.len());
        if let Some(entry) = lister.poll_entry().unwrap() {
            assert_eq!(entry.key, format!("{listed:04}"));
            listed += 1;
        }
    }
    assert_eq!(listed, 2000);
}

struct Held(Arc<Bytes>);

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Answers each pending request of a watcher once, from a log that ends before `end`.
fn answer(watcher: &mut Watcher, map: &PartitionMap, log: &[Event], end: u64) -> usize {
    let requests: Vec<_> = std::iter::from_fn(|| watcher.poll_request(map, START)).collect();
    for (tag, request) in &requests {
        let Request::Query(Query::Watch(Watch { slots, from, .. })) = request else { panic!("not a watch") };
        let is_wanted = |event: &&Event| {
            from.is_some_and(|from| event.version.index >= from)
                && (slots.first..=slots.last).contains(&slot_of(&event.key))
        };
        let events = log.iter().filter(is_wanted).cloned().collect();
        watcher.handle_outcome(*tag, changes(end, events), START);
    }
    requests.len()
}

fn changes(next: u64, events: Vec<Event>) -> Result<Answer, Error> {
    Ok(Answer::Response(Response::Changes { next: LogIndex(next), events }))
}

fn drain(watcher: &mut Watcher) -> impl Iterator<Item = Event> {
    std::iter::from_fn(|| watcher.poll_event().unwrap())
}

#[test]
fn an_empty_value_is_read_again_with_its_type() {
    let event = Event { key: "k".into(), version: version(5), kind: EventKind::Put(Bytes::new()) };
    let events = vec![event.clone()];
    let typed =
        Response::TypedChanges { next: LogIndex(6), events: events.clone(), types: vec![Some(Type::Set)] };
    for (outcome, kind) in
        [(Ok(Answer::Response(typed)), Some(Type::Set)), (changes(6, events.clone()), None)]
    {
        let map = map(1);
        let mut watcher = Watcher::new(Pattern::Key("k".into())).with_types();
        answer(&mut watcher, &map, &[], 5);
        answer(&mut watcher, &map, &events, 6);
        assert_eq!(watcher.poll_typed_event(), Ok(None));
        let (tag, request) = watcher.poll_request(&map, START).unwrap();
        assert_matches!(
            request,
            Request::Query(Query::Watch(Watch { is_typed: true, from: Some(LogIndex(5)), .. }))
        );
        watcher.handle_outcome(tag, outcome, START);
        assert_eq!(watcher.poll_typed_event(), Ok(Some((event.clone(), kind))));
        assert_eq!((answer(&mut watcher, &map, &events, 6), watcher.poll_typed_event()), (1, Ok(None)));
    }
}

#[test]
fn a_token_resumes_in_the_middle_of_an_entry_even_after_a_split() {
    let pattern = Pattern::Prefix(Bytes::new());
    let keys = ["a", "b", "c", "{a}1", "{a}2", "foo"];
    let kinds = [(5, EventKind::Expired), (5, EventKind::Put("v".into())), (6, EventKind::Deleted)];
    let event = |key: &'static str, (index, kind)| Event { key: key.into(), version: version(index), kind };
    let log: Vec<Event> =
        kinds.into_iter().flat_map(|kind| keys.map(|key| event(key, kind.clone()))).collect();
    let by_key = |mut events: Vec<Event>| {
        events.sort_by(|a, b| a.key.cmp(&b.key));
        events
    };
    for (before, after) in [(1, 1), (1, 4), (4, 2)] {
        for count in 0..=log.len() {
            let mut first = Watcher::new(pattern.clone());
            assert!(first.resume_token().is_none());
            answer(&mut first, &map(before), &[], 5);
            assert!(first.is_established());
            answer(&mut first, &map(before), &log, 7);
            let mut seen: Vec<Event> = drain(&mut first).take(count).collect();
            let token: ResumeToken = first.resume_token().unwrap().to_string().parse().unwrap();
            let mut second = Watcher::resume(pattern.clone(), &token).unwrap();
            answer(&mut second, &map(after), &log, 7);
            seen.extend(drain(&mut second));
            assert_eq!(
                by_key(seen),
                by_key(log.clone()),
                "{before} to {after} partitions after {count} events"
            );
        }
    }
}

#[test]
fn a_watcher_applies_backpressure_and_fails_on_lost_history_or_an_invalid_token() {
    let map = map(8);
    let pattern = Pattern::Prefix("{a}/".into());
    let log = [Event { key: "{a}/1".into(), version: version(5), kind: EventKind::Deleted }];
    let mut watcher = Watcher::new(pattern.clone());
    assert_eq!([5, 6, 6].map(|end| answer(&mut watcher, &map, &log, end)), [1, 1, 0]);
    assert_eq!(drain(&mut watcher).count(), 1);

    let (tag, _) = watcher.poll_request(&map, START).unwrap();
    watcher.handle_outcome(tag, Err(Error::Timeout(Wait::Daemon)), START);
    let (tag, _) = watcher.poll_request(&map, watcher.poll_timeout().unwrap()).unwrap();
    watcher.handle_outcome(tag, Ok(Answer::Response(Response::HistoryLost)), START);
    assert_eq!(watcher.poll_event(), Err(TaskError::HistoryLost));

    let token = watcher.resume_token().unwrap();
    assert_eq!(Watcher::resume(Pattern::Key("{a}/".into()), &token).unwrap_err(), TaskError::OtherPattern);
    let mut elsewhere = Watcher::resume(pattern, &token).unwrap();
    assert_eq!(elsewhere.poll_request(&PartitionMap { cluster: ClusterId([9; 16]), ..map }, START), None);
    assert_eq!(elsewhere.poll_event(), Err(TaskError::OtherCluster));
    let text = token.to_string();
    assert!((0..text.len()).all(|len| text[..len].parse::<ResumeToken>().is_err()));
}

#[test]
fn a_watcher_with_a_copy_asks_for_whole_changes() {
    let map = map(1);
    let mut watcher = Watcher::new(Pattern::Prefix("k".into()));
    watcher.set_keeps_copy(true);
    answer(&mut watcher, &map, &[], 5);
    let (_, request) = watcher.poll_request(&map, START).unwrap();
    assert_matches!(
        request,
        Request::Query(Query::Watch(Watch { is_whole: true, from: Some(LogIndex(5)), .. }))
    );
}

#[test]
fn a_watcher_has_no_contact_until_the_partition_that_failed_answers() {
    let map = map(2);
    let mut watcher = Watcher::new(Pattern::Prefix(Bytes::new()));
    answer(&mut watcher, &map, &[], 5);
    assert!(watcher.has_contact());
    let [failing, healthy] = [(); 2].map(|()| watcher.poll_request(&map, START).unwrap().0);
    watcher.handle_outcome(failing, Err(Error::Timeout(Wait::Daemon)), START);
    watcher.handle_outcome(healthy, changes(5, Vec::new()), START);
    assert!(!watcher.has_contact());
    let (tag, _) = watcher.poll_request(&map, watcher.poll_timeout().unwrap()).unwrap();
    watcher.handle_outcome(tag, changes(5, Vec::new()), START);
    assert!(watcher.has_contact());
}

/// A lease with a time to live of 3 s, whose requests the test answers.
struct Locking(Lease, PartitionMap);

fn at(millis: u64) -> Instant {
    START + ms(millis)
}

fn applied(index: u64) -> Result<Answer, Error> {
    Ok(Answer::Executed { at: version(index), verdict: Verdict::Then(Vec::new()) })
}

fn found(owner: &'static str, ttl_ms: Option<u64>) -> Result<Answer, Error> {
    let item = Item { value: owner.into(), version: version(7), ttl_ms, date: None };
    Ok(Answer::Executed { at: version(50), verdict: Verdict::Otherwise(vec![OpResult::Got(Some(item))]) })
}

impl Locking {
    fn new(waits: bool) -> Self {
        Self(Lease::new("lock".into(), "me".into(), Duration::from_secs(3), waits).unwrap(), map(1))
    }

    fn poll(&mut self, millis: u64) -> Option<(Tag, &'static str)> {
        let (tag, request) = self.0.poll_request(&self.1, at(millis))?;
        let name = match request {
            Request::Commit(commit) => match commit.transaction.then[0].action {
                Action::Put { .. } => "acquire",
                Action::Expire(_) => "renew",
                _ => "release",
            },
            Request::Resolve(..) => "resolve",
            Request::Query(_) => "await",
            Request::Backup(_) => "backup",
            other => panic!("a lease sent {other:?}"),
        };
        Some((tag, name))
    }

    /// Expects a request at `millis`, and answers it 10 ms later.
    #[track_caller]
    fn expect(&mut self, millis: u64, expected: &str, outcome: Result<Answer, Error>) {
        let (tag, name) = self.poll(millis).expect(expected);
        assert_eq!(name, expected);
        self.0.handle_outcome(tag, outcome, at(millis + 10));
    }
}

#[test]
fn a_lease_is_timed_from_sending_its_renewal_and_is_lost_if_a_renewal_is_late_or_fails() {
    let mut lock = Locking::new(true);
    lock.expect(0, "acquire", applied(7));
    assert_eq!((lock.poll(999), lock.0.poll_timeout()), (None, Some(at(1000))));
    lock.expect(1000, "renew", applied(8));
    assert_eq!(lock.0.state(at(3967)), LeaseState::Held { fencing_token: 7, valid_until: at(3968) });
    lock.expect(2000, "renew", Err(Error::Refused(Refusal::Full)));
    let (tag, _) = lock.poll(3000).unwrap();
    assert_eq!((lock.0.poll_timeout(), lock.0.state(at(3968))), (Some(at(3968)), LeaseState::Lost));
    lock.0.handle_outcome(tag, applied(9), at(3968));
    assert_eq!(lock.0.state(at(3968)), LeaseState::Lost);

    let mut lock = Locking::new(true);
    lock.expect(0, "acquire", applied(7));
    lock.expect(
        1000,
        "renew",
        Ok(Answer::Executed { at: version(9), verdict: Verdict::Otherwise(Vec::new()) }),
    );
    assert_eq!(lock.0.state(at(1010)), LeaseState::Lost);
}

#[test]
fn a_lock_waiter_retries_only_when_it_is_woken_or_the_lock_expires() {
    let woken = |positions: &[u32]| Ok(Answer::Response(Response::Woken(positions.to_vec())));
    let mut lock = Locking::new(true);
    lock.expect(0, "acquire", found("other", Some(60_000)));
    lock.expect(10, "await", Ok(Answer::Response(Response::Queued(7))));
    lock.expect(20, "await", woken(&[]));
    lock.expect(2010, "await", woken(&[0]));
    lock.expect(2020, "acquire", found("third", Some(500)));
    let (tag, request) = lock.0.poll_request(&lock.1, at(2030)).unwrap();
    assert_matches!(request, Request::Query(Query::AwaitTurn { wait_ms: 500, place: Some(7), .. }));
    assert_eq!((lock.poll(2100), lock.0.poll_timeout()), (None, None));
    lock.0.handle_outcome(tag, woken(&[]), at(2530));
    lock.expect(2530, "acquire", applied(70));
    assert_matches!(lock.0.state(at(2540)), LeaseState::Held { fencing_token: 70, .. });
}

#[test]
fn a_lock_waiter_that_cannot_queue_polls_and_gives_up_without_a_write() {
    let mut lock = Locking::new(true);
    lock.expect(0, "acquire", found("other", Some(60_000)));
    // The second request is the one that the previous release knows.
    [0, 10].into_iter().for_each(|ms| lock.expect(ms + 10, "await", Err(Error::Refused(Refusal::Malformed))));
    assert_eq!((lock.0.has_contact(), lock.0.poll_timeout()), (true, Some(at(230))));
    lock.expect(230, "acquire", found("other", Some(60_000)));
    assert_matches!(lock.poll(240), Some((_, "await")));
    lock.0.release();
    assert_eq!((lock.0.state(at(240)), lock.poll(240)), (LeaseState::Released, None));
}

#[test]
fn a_lock_waiter_that_is_out_of_turn_queues_and_leaves_its_place_when_it_gives_up() {
    let mut lock = Locking::new(true);
    let declined = Refusal::Declined(haystack_wire::message::client::Decline::Contended);
    lock.expect(0, "acquire", Err(Error::Refused(declined)));
    lock.expect(10, "await", Ok(Answer::Response(Response::Queued(7))));
    lock.0.release();
    let (tag, request) = lock.0.poll_request(&lock.1, at(20)).unwrap();
    assert_matches!(request, Request::Query(Query::AwaitTurn { wait_ms: 0, place: Some(7), .. }));
    lock.0.handle_outcome(tag, Ok(Answer::Response(Response::Woken(Vec::new()))), at(30));
    assert_eq!(lock.0.state(at(30)), LeaseState::Released);
}

#[test]
fn a_registration_whose_put_has_no_reply_deletes_its_key_but_never_writes_over_a_successor() {
    use crate::data::{Registration, Standing};

    let Locking(_, map) = Locking::new(false);
    let session = SessionId { group: GroupId(1), index: LogIndex(1) };
    let unknown = Error::Unknown(Ticket { cluster: ClusterId([1; 16]), session, seq: 1, key: "web".into() });
    let step = |registration: &mut Registration, ms, outcome| {
        let (tag, request) = registration.poll_request(&map, at(ms)).unwrap();
        registration.handle_outcome(tag, outcome, at(ms));
        format!("{request:?}")
    };
    let unconfirmed = || {
        let mut registration = Registration::new("web".into(), "same".into(), Duration::from_secs(9));
        assert!(!step(&mut registration, 0, Err(unknown.clone())).contains("Absent"));
        registration
    };

    let mut registration = unconfirmed();
    registration.withdraw();
    assert!(step(&mut registration, 1, applied(70)).starts_with("Resolve"));
    let deletion = step(&mut registration, 2, applied(71));
    assert!(deletion.contains("Version") && deletion.contains("Delete"), "{deletion}");
    assert_eq!(registration.standing(), &Standing::Withdrawn(true));

    let mut registration = unconfirmed();
    step(&mut registration, 500, Ok(Answer::NeverApplies));
    assert!(step(&mut registration, 500, found("same", Some(9_000))).contains("Absent"));
    assert_eq!(registration.standing(), &Standing::Replaced);
    registration.withdraw();
    assert_eq!(registration.standing(), &Standing::Withdrawn(true));
}

#[test]
fn an_unknown_acquisition_is_settled_before_the_lock_is_held_or_released() {
    let session = SessionId { group: GroupId(1), index: LogIndex(1) };
    let unknown = Error::Unknown(Ticket { cluster: ClusterId([1; 16]), session, seq: 1, key: "lock".into() });
    let mut lock = Locking::new(false);
    lock.expect(0, "acquire", Err(unknown.clone()));
    lock.expect(100, "resolve", Ok(Answer::Expired));
    lock.expect(200, "acquire", found("me", Some(10)));
    assert_eq!(lock.0.state(at(210)), LeaseState::Acquiring);
    lock.expect(300, "renew", applied(51));
    assert_eq!(lock.0.state(at(310)), LeaseState::Held { fencing_token: 7, valid_until: at(3268) });

    let mut lock = Locking::new(false);
    let (tag, _) = lock.poll(0).unwrap();
    lock.0.release();
    assert_eq!(lock.poll(0), None);
    lock.0.handle_outcome(tag, Err(unknown), at(10));
    lock.expect(100, "resolve", applied(7));
    lock.expect(200, "release", applied(8));
    assert_eq!((lock.0.state(at(210)), lock.0.poll_timeout()), (LeaseState::Released, None));
}

#[test]
fn a_lease_gives_up_at_once_if_the_existing_key_has_no_ttl_or_waiting_is_disabled() {
    for (waits, ttl_ms, state) in [
        (true, None, LeaseState::Failed(TaskError::NotALock)),
        (false, Some(5), LeaseState::Taken { owner: "other".into() }),
    ] {
        let mut lock = Locking::new(waits);
        lock.expect(0, "acquire", found("other", ttl_ms));
        assert_eq!((lock.0.state(at(10)), lock.poll(60_000)), (state, None));
    }
}

#[test]
fn a_lease_whose_renewals_are_all_too_slow_stops_renewing() {
    let mut lock = Locking::new(true);
    let mut now = 0;
    while let Some((tag, _)) = lock.poll(now).filter(|_| now < 100_000) {
        now += 2500;
        lock.0.handle_outcome(tag, applied(7), at(now));
    }
    assert_eq!(lock.0.state(at(now)), LeaseState::Failed(TaskError::TtlTooShort));
}
