//! Tests of a worker that leads one partition of a cluster with automatic splits.

use haystack_wire::codec::encode_whole;
use haystack_wire::ids::{HistoryId, NodeId};
use haystack_wire::keys::Rights;
use haystack_wire::message::broadcast::{Entry, EntryKind};
use haystack_wire::message::client::Command;
use haystack_wire::message::data::Pattern;
use haystack_wire::message::query::Watch;

use super::*;
use crate::config::Config;
use crate::group::{Sink, first_view};

pub(in crate::node::worker) const GROUP: GroupId = GroupId(1);
const SLOTS: SlotRange = SlotRange { first: Slot(0), last: Slot(16_383) };

pub(in crate::node::worker) fn leader() -> (Worker, Instant) {
    let me = NodeId([1; 16]);
    let mut now = Instant::ZERO;
    let config = Config::new("n1", ([127, 0, 0, 1], 7400).into(), Vec::new());
    let view = first_view(GROUP, vec![me], Some(SLOTS));
    let mut group = Group::new(&config, me, view, config.store_limits(), now, Rng::from_u64(1));
    for _ in 0..40 {
        now += Duration::from_millis(50);
        group.handle_timeout(now, &mut Sink::new());
        group.flush(now, &mut Sink::new());
    }
    assert!(group.leads());
    let mut worker = Worker::new(config, me, Rng::from_u64(2), slog::Logger::root(slog::Discard, slog::o!()));
    worker.mode.splitting.auto_split = true;
    worker.place(group);
    worker.survey_partitions(now);
    (worker, now)
}

pub(in crate::node::worker) fn operations(worker: &Worker) -> u64 {
    worker.load.led.get(&GROUP).map_or(0, |load| load.operations)
}

#[test]
fn new_watches_are_delayed_by_pending_subscriptions_but_not_by_other_pending_entries() {
    let (mut worker, now) = leader();
    let log = worker.groups.get_mut(&GROUP).unwrap().broadcast_mut();
    for body in std::iter::repeat_n(RequestBody::command(&Command::OpenSession), WATCHERS_MAX) {
        log.propose(Entry { kind: EntryKind::Command, body }).unwrap();
    }
    let history = HistoryId(0);
    let pattern = Pattern::Key("key".into());
    let watch = Query::Watch(Watch::of(SLOTS, history, pattern, None));
    let request = Request { id: 1, group: GROUP, history, body: RequestBody::Command(encode_whole(&watch)) };
    let to = ReplyTo { handle: [7, 0], received: now, ..ReplyTo::default() };
    for _ in 0..WATCHERS_MAX / 10 * 9 {
        assert!(!worker.watch_awaits_split(now, &request));
        worker.handle_request(now, to, Rights::ALL, &request);
    }
    assert!(worker.watch_awaits_split(now, &request));
    worker.flush_next(now);
    assert!(!worker.watch_awaits_split(now, &request), "all requests were for the same subscription");
}

#[test]
fn sample_from_before_auto_split_was_turned_off_is_not_reported() {
    let (mut worker, now) = leader();
    worker.load.led.get_mut(&GROUP).unwrap().is_reported = true;
    worker.mode.splitting.auto_split = false;
    worker.survey_partitions(now);
    worker.mode.splitting.auto_split = true;
    assert_eq!(worker.partition_reports()[0].distribution, None);
    assert!(worker.survey_partitions(now), "the new sample is reported at once");
    assert!(worker.partition_reports()[0].distribution.is_some());
}

#[test]
fn measurements_outlast_a_short_loss_of_leadership() {
    let (mut worker, mut now) = leader();
    let body = RequestBody::Get { key: "key".into(), stale: false };
    let request = Request { id: 1, group: GROUP, history: HistoryId(0), body };
    let from = ReplyTo { handle: [1, 0], received: now, ..ReplyTo::default() };
    (0..1000).for_each(|_| worker.load.count(now, &from, &request));
    let view = first_view(GROUP, vec![NodeId([1; 16]), NodeId([2; 16])], Some(SLOTS));
    let limits = worker.config.store_limits();
    worker.groups.remove(&GROUP);
    worker.place(Group::new(&worker.config, NodeId([1; 16]), view, limits, now, Rng::from_u64(1)));
    worker.survey_partitions(now);
    assert_eq!(worker.partition_reports(), [], "only a leader reports");
    now += Duration::from_secs(1);
    worker.load.end_period(now);
    assert!(operations(&worker) > 500);
    worker.load.end_period(now + Duration::from_secs(1));
    assert!(worker.load.led.is_empty());
}
