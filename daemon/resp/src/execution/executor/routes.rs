//! Chooses the partition whose leader runs a unit. The choice affects only speed.
//!
//! That partition is the unit's *anchor*. The unit gets its sequence number in the session with the anchor, so the anchor
//! must decide the commit, and no key may lie in a later partition. A unit without an anchor runs in the gateway that
//! received it.
//!
//! | Optimistic write | Anchor |
//! |---|---|
//! | Within one partition | That partition |
//! | Across partitions, without other writers | None, since some reads are remote wherever it runs |
//! | On a key for which units across partitions have queued in the last second | The highest partition of those units if they agree on it, and otherwise the last partition. It must have just answered |
//! | A script whose declared keys are scattered over partitions | The last partition, since its undeclared keys may lie anywhere, and a latch on so many partitions would be slow |
//! | Expected to publish or notify | As if its mailbox (`daemon/commands/src/pubsub.rs`) were one of its keys |
//! | A single `PUBLISH` | None, since it needs no read |
//! | With `SCRIPT LOAD`, or after an uncertain write of its connection | None, since it depends on its gateway's state |
//! | `BLMPOP` or `BZMPOP` with redelivery | None. If the outcome is forgotten, its gateway must know how many unacknowledged deliveries to requeue |
//! | With a request or reply above 256 KiB | None |

use std::time::Duration;

use bytes::Bytes;
use haystack_commands::op::Op;
use haystack_commands::pubsub::mailbox;
use haystack_commands::script::Routine;
use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::ids::{GroupId, Slot};
use haystack_wire::slot::slot_of;

use crate::IdMap;
use crate::cache::Cache;
use crate::execution::backend::Backend;
use crate::execution::report::Decline;
use crate::execution::unit::{Route, Unit};

/// How long a busy key keeps its anchor, and how long a partition without an executor gets no units.
const ROUTE_TIME: Duration = Duration::from_secs(1);
/// How long a unit is expected to behave like a similar one that was declined.
const HABIT_TIME: Duration = Duration::from_secs(10);
/// A script whose declared keys change partition this often is expected to use undeclared keys in any partition. One
/// more partition adds little to its commit, while a declined attempt would cost it a latch in each of the others.
const SCATTERED_SWITCHES: usize = 4;

/// What similar units have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Actor {
    Script(Routine),
    /// The commands that run as functions, with one bit for each name.
    Commands(u128),
}

fn actors(unit: &Unit) -> impl Iterator<Item = Actor> {
    let bit = |op: &Op| match op {
        Op::Family(request) => 1 << (slot_of(request.definition.name.as_bytes()).0 % 128),
        _ => 0,
    };
    let commands = std::iter::once_with(move || unit.ops().fold(0, |bits, op| bits | bit(op)));
    unit.calls()
        .map(|call| Actor::Script(call.routine()))
        .chain(commands.filter(|bits| *bits != 0).map(Actor::Commands))
}

#[derive(Debug, Default)]
pub(super) struct Routes {
    /// The anchors of the keys for which units across partitions have recently queued.
    busy: Cache<Bytes, (Instant, Bytes)>,
    /// Until when an actor is expected to be declined for a reason.
    habits: Cache<(Actor, Decline), Instant>,
    avoided: IdMap<GroupId, Instant>,
}

/// A key of the last partition, which can decide any transaction.
fn last_key() -> &'static Bytes {
    mailbox(Database::default())
}

/// Whether a unit depends on the state of its connection or gateway, or has nothing to gain elsewhere.
fn must_stay(backend: &Backend, unit: &Unit) -> bool {
    !backend.forwards()
        || !unit.writes()
        || unit.key_uses() == 0 && backend.client.map().is_none_or(|map| map.partitions.len() > 1)
        || unit.attempt().is_some_and(|it| it.may_deliver_several() || it.progress.read().is_cancelled)
        || unit.calls().any(|call| call.only_loads())
        || unit.shared_mailbox().is_some()
}

impl Routes {
    pub(super) fn trim_caches(&mut self, bytes: usize) -> usize {
        self.busy.trim(bytes) + self.habits.trim(bytes)
    }

    pub(super) fn expects(&self, now: Instant, unit: &Unit, reason: Decline) -> bool {
        !self.habits.is_empty()
            && actors(unit).any(|actor| self.habits.get(&(actor, reason)).is_some_and(|until| now < *until))
    }

    /// Whether a unit will probably publish or notify.
    pub(super) fn expects_post(&self, backend: &Backend, unit: &Unit) -> bool {
        unit.publications(backend.audience.classes()).is_none_or(|all| !all.is_empty())
            || self.expects(backend.now, unit, Decline::Publishes)
    }

    /// A key of the partition that will probably decide a unit's commit.
    pub(super) fn expected_primary<'a>(&self, backend: &Backend, unit: &'a Unit) -> &'a Bytes {
        let strays = self.expects(backend.now, unit, Decline::Spans) || self.expects_post(backend, unit);
        unit.primary_key().filter(|_| !strays).unwrap_or_else(|| last_key())
    }

    /// Gives an open unit its anchor, or decides that it stays here.
    pub(super) fn choose(&mut self, backend: &Backend, unit: &mut Unit, is_busy: impl Fn(&Bytes) -> bool) {
        let would_miscount = self.expects(backend.now, unit, Decline::Counts)
            && backend.audience.local().read().unannounced > 0;
        if matches!(unit.route, Route::Open { .. }) && (must_stay(backend, unit) || would_miscount) {
            unit.route = Route::Here;
        }
        if let Route::Open { declines, .. } = unit.route {
            unit.route = Route::Open { anchor: self.anchor(backend, unit, is_busy).map(Box::new), declines };
        }
    }

    /// A key of the partition whose leader should run this unit, or `None` if it should run here.
    pub(super) fn anchor(
        &mut self,
        backend: &Backend,
        unit: &Unit,
        is_busy: impl Fn(&Bytes) -> bool,
    ) -> Option<Bytes> {
        let now = backend.now;
        let map = backend.client.map().filter(|_| matches!(unit.route, Route::Open { .. }))?;
        let anchor = if map.partitions.len() == 1 {
            last_key().clone()
        } else {
            let is_scattered =
                unit.calls().next().is_some() && unit.partition_switches(map) >= SCATTERED_SWITCHES;
            let own = unit.primary_key()?;
            let posts_elsewhere = self.expects_post(backend, unit)
                && backend.partition(mailbox(Database::split(own).0)) != backend.partition(own);
            let strays = is_scattered || posts_elsewhere || self.expects(now, unit, Decline::Spans);
            let primary = if strays { last_key() } else { own };
            let mut anchors = Vec::new();
            let mut newly_busy = Vec::new();
            unit.for_each_key(|key, _| match self.busy.get(key).filter(|(until, _)| now < *until) {
                Some((_, anchor)) => anchors.push((key, anchor.clone())),
                None => newly_busy.extend(is_busy(key).then_some(key)),
            });
            if !strays && !unit.spans_partitions(map) {
                anchors.pop().map_or_else(|| primary.clone(), |(_, anchor)| anchor)
            } else if anchors.is_empty()
                && newly_busy.is_empty()
                && !unit.contention.is_contested
                && !is_scattered
            {
                // Some reads are remote wherever the unit runs, so it moves only to share a commit. A scattered
                // script moves at once: a gateway that keeps winning never notices the other writers, which would each need a
                // latch in all its partitions.
                return None;
            } else {
                // Units with different primary partitions can share a commit only in a partition beyond them all.
                let agree = anchors.iter().all(|(_, it)| backend.partition(it) == backend.partition(primary));
                let anchor = if agree { primary } else { last_key() };
                let moved = anchors.iter().filter(|(_, old)| !agree && old != anchor).map(|(key, _)| *key);
                // Units on healthy partitions must not follow these keys to an anchor that may be down.
                if backend.silent_partition(anchor).is_none() {
                    moved.chain(newly_busy).for_each(|key| self.mark(now, key, anchor));
                }
                anchor.clone()
            }
        };
        let group = backend.partition(&anchor)?;
        let is_avoided = self.avoided.get(&group).is_some_and(|until| now < *until);
        (!is_avoided && !backend.health.has_just_failed(now, group)).then_some(anchor)
    }

    fn mark(&mut self, now: Instant, key: &[u8], anchor: &[u8]) {
        let value = (now + ROUTE_TIME, Bytes::copy_from_slice(anchor));
        self.busy.insert(Bytes::copy_from_slice(key), value, key.len() + anchor.len());
    }

    /// Keeps the [busy keys](crate::execution::unit::Contention::busy_keys) of a finished unit at its anchor.
    pub(super) fn renew(&mut self, now: Instant, unit: &Unit, mut busy_keys: u64) {
        let Some(anchor) = unit.anchor().filter(|_| busy_keys != 0) else { return };
        unit.for_each_key(|key, _| {
            if busy_keys & 1 == 1 {
                // A late report must not undo a move to the last partition.
                match self.busy.get(key).filter(|(until, _)| now < *until).cloned() {
                    Some((until, _)) if now + ROUTE_TIME * 3 / 4 < until => {}
                    Some((_, current)) if current == last_key() => self.mark(now, key, &current),
                    _ => self.mark(now, key, anchor),
                }
            }
            busy_keys >>= 1;
        });
    }

    /// Learns from a unit whose optimistic transaction here has spanned partitions, up to this slot.
    pub(super) fn handle_span(&mut self, backend: &Backend, unit: &Unit, last_slot: Slot) {
        self.renew(backend.now, unit, unit.contention.busy_keys);
        let primary = unit.primary_key().and_then(|key| backend.client.map()?.partition_of(slot_of(key)));
        if primary.is_some_and(|primary| primary.slots().last < last_slot) {
            self.expect(backend.now, unit, Decline::Spans);
        }
    }

    pub(super) fn expect(&mut self, now: Instant, unit: &Unit, reason: Decline) {
        // The other reasons concern only scripts.
        for actor in actors(unit).filter(|it| reason == Decline::Publishes || matches!(it, Actor::Script(_)))
        {
            self.habits.insert((actor, reason), now + HABIT_TIME, 0);
        }
    }

    pub(super) fn avoid(&mut self, now: Instant, group: Option<GroupId>) {
        self.avoided.extend(group.map(|group| (group, now + ROUTE_TIME)));
    }
}
