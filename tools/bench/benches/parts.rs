//! Microbenchmarks of single components, with the batch size of a busy loop iteration:
//! `cargo bench --locked --workspace --bench parts`.

#[expect(
    dead_code,
    reason = "of what `haystack-bench links` measures with, only two ends of a link are needed"
)]
#[path = "../../../wire/tests/bottleneck/mod.rs"]
mod bottleneck;
#[expect(dead_code, reason = "likewise")]
#[path = "../src/messages.rs"]
mod messages;

use std::cell::RefCell;
use std::collections::VecDeque;

use bytes::BytesMut;
use divan::Bencher;
use divan::counter::ItemsCount;
use haystack_core::broadcast::{Broadcast, Config, Output};
use haystack_core::store::{Limits, Store};
use haystack_wire::Instant;
use haystack_wire::codec::{Encode, decode_whole};
use haystack_wire::ids::{Ballot, GroupId, LogIndex, NodeId, SessionId, Slot};
use haystack_wire::keys::{KeyRing, new_cluster_key};
use haystack_wire::message::broadcast::{Entry, EntryKind};
use haystack_wire::message::client::{Command, RequestBody, Write};
use haystack_wire::rng::Rng;

/// Messages, entries or operations per loop iteration.
const BATCH: usize = 64;
/// Keys in the store.
const KEYS: u64 = 100_000;
/// Bytes of a value.
const VALUE: usize = 100;

fn main() {
    divan::main();
}

fn put(seq: u64, key: u64) -> Command {
    let session = SessionId { group: GroupId(1), index: LogIndex(0) };
    let write = Write::Put { key: format!("key:{key:012}").into(), value: vec![b'v'; VALUE].into() };
    Command::Write { session, seq, ack_below: seq, write }
}

#[divan::bench]
fn codec_encode(bencher: Bencher<'_, '_>) {
    let (command, mut room) = (put(1, 1), BytesMut::new());
    bencher.counter(ItemsCount::new(BATCH)).bench_local(|| {
        room.clear();
        (0..BATCH).for_each(|_| divan::black_box(&command).encode(&mut room));
    });
}

#[divan::bench]
fn codec_decode(bencher: Bencher<'_, '_>) {
    let bytes = RequestBody::command(&put(1, 1));
    bencher.counter(ItemsCount::new(BATCH)).bench_local(|| {
        for _ in 0..BATCH {
            let _ = divan::black_box(decode_whole::<Command>(divan::black_box(&bytes), "a command"));
        }
    });
}

/// Measures sender and receiver together, including the acknowledgement.
#[divan::bench(args = ["plain", "sealed"])]
fn link(bencher: Bencher<'_, '_>, kind: &str) {
    let sealed = || KeyRing::from_file_text(&new_cluster_key([7; 32])).expect("a new key is good");
    let mut ends = messages::Ends::new(&if kind == "sealed" { sealed() } else { KeyRing::empty() });
    let message = RequestBody::command(&put(1, 1));
    bencher.counter(ItemsCount::new(BATCH)).bench_local(|| ends.send(BATCH, &message));
}

/// Three replicas of a group.
struct Replicas {
    now: Instant,
    all: Vec<Broadcast>,
    mail: VecDeque<(usize, usize, haystack_wire::message::broadcast::BroadcastMessage)>,
}

impl Replicas {
    fn new() -> Self {
        let nodes: Vec<NodeId> = (0..3).map(|at| NodeId([at; 16])).collect();
        let replica = |me: &NodeId| Broadcast::new(Config::new(*me, nodes.clone()), Instant::ZERO);
        let mut replicas =
            Self { now: Instant::ZERO, all: nodes.iter().map(replica).collect(), mail: VecDeque::new() };
        replicas.all[0].lead(Instant::ZERO, Ballot { n: 1, priority: 0, node: nodes[0] });
        replicas.settle();
        replicas
    }

    /// Delivers messages until none is in flight.
    fn settle(&mut self) {
        loop {
            for at in 0..self.all.len() {
                self.all[at].flush(self.now);
                while let Some(output) = self.all[at].poll_output() {
                    match output {
                        Output::Send { to, message } => {
                            let to = to.iter().map(|node| usize::from(node.0[0]));
                            self.mail.extend(to.map(|to| (at, to, message.clone())));
                        }
                        Output::Decided { upto } => self.all[at].applied_to(upto),
                        _ => {}
                    }
                }
            }
            if self.mail.is_empty() {
                break;
            }
            for (from, to, message) in self.mail.drain(..) {
                self.all[to].handle_message(self.now, NodeId([from as u8; 16]), message);
            }
        }
    }
}

#[divan::bench]
fn broadcast(bencher: Bencher<'_, '_>) {
    let (mut replicas, body) = (Replicas::new(), RequestBody::command(&put(1, 1)));
    bencher.counter(ItemsCount::new(BATCH)).bench_local(|| {
        replicas.now += std::time::Duration::from_micros(20);
        for _ in 0..BATCH {
            let entry = Entry { kind: EntryKind::Command, body: body.clone() };
            replicas.all[0].propose(entry).expect("the leader takes entries");
        }
        replicas.settle();
        assert_eq!(replicas.all[0].decided(), replicas.all[0].len());
    });
}

/// Returns a store filled with `KEYS` keys, and the log index of its next entry.
fn store() -> (Store, u64) {
    let mut store = Store::new(GroupId(1), Slot(0), Slot(16_383), Limits::default());
    store.apply(LogIndex(0), &RequestBody::command(&Command::OpenSession));
    for key in 0..KEYS {
        store.apply(LogIndex(key + 1), &RequestBody::command(&put(key + 1, key)));
    }
    (store, KEYS + 1)
}

#[divan::bench]
fn store_put(bencher: Bencher<'_, '_>) {
    let (store, next) = store();
    let (state, mut rng) = (RefCell::new((store, next)), Rng::from_u64(1));
    let commands = || {
        let next = state.borrow().1;
        (0..BATCH as u64).map(|at| RequestBody::command(&put(next + at, rng.below(KEYS)))).collect::<Vec<_>>()
    };
    bencher.counter(ItemsCount::new(BATCH)).with_inputs(commands).bench_local_values(|commands| {
        let (store, next) = &mut *state.borrow_mut();
        for command in commands {
            divan::black_box(store.apply(LogIndex(*next), &command));
            *next += 1;
        }
    });
}

#[divan::bench]
fn store_get(bencher: Bencher<'_, '_>) {
    let ((store, _), mut rng) = (store(), Rng::from_u64(1));
    let keys = || (0..BATCH).map(|_| format!("key:{:012}", rng.below(KEYS))).collect::<Vec<_>>();
    bencher.counter(ItemsCount::new(BATCH)).with_inputs(keys).bench_local_values(|keys| {
        for key in keys {
            divan::black_box(store.get(key.as_bytes()));
        }
    });
}
