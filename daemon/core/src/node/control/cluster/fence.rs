//! Stops a cluster that was created while an older one was out of reach (docs/internals/membership.md#fencing).
//!
//! A node that yields refuses clients, records the *cluster fence* in its identity file, and notifies the other members. It
//! introduces itself as standby, so that no node joins through it. Under its next ID, it forgets the fenced cluster, and
//! joins another but never bootstraps one.
//!
//! A node that learns of its removal refuses clients too, and in memory mode keeps running. No member tells it of a forced
//! recovery, so removed nodes with a group's old majority would otherwise go on serving it.
//!
//! In both cases the data may be the last copy of some writes, so the requests of a backup or a dump still work.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{Epoch, HistoryId};
use haystack_wire::message::backup::BackupRequest;
use haystack_wire::message::client::{Request, RequestBody};
use haystack_wire::message::membership::Gossip;
use haystack_wire::message::query::Query;
use haystack_wire::storage::Revocation;
use slog::{error, warn};

use super::Cluster;
use crate::directory::seniority::must_yield;
use crate::group::Group;
use crate::membership::swim::FENCE_NOTICE;
use crate::node::control::Context;
use crate::store::Store;

/// How long the older cluster must be silent before it can be abandoned: ten rounds of its announcements.
const SILENCE_MIN: Duration = Duration::from_secs(5);

/// The status of a fenced node.
pub(super) const FENCED: &str = "fenced: this cluster was created while an older one of the same name was unreachable, so it \
    refuses clients and keeps its data. Save that with `haystackctl backup`, connected to this daemon only. Then restart \
    its daemons with empty state directories, and they join the older cluster. To keep this cluster instead, stop the \
    older one and run `haystackctl found --abandon-old-data`";

/// Recent evidence of an older cluster, and of this node's removal. The cluster fence itself is in the identity file.
#[derive(Debug)]
pub(super) struct Fence {
    /// When the latest evidence arrived, or else when this node started to listen.
    heard: Instant,
    /// Whether this node has itself heard the older cluster since it last told the other members.
    must_notify: bool,
    /// Whether gossip or a map has shown that this process was removed.
    is_removed: bool,
}

impl Fence {
    pub(super) const fn new(now: Instant) -> Self {
        Self { heard: now, must_notify: false, is_removed: false }
    }
}

impl Cluster {
    /// Whether this node must refuse clients because an older cluster exists.
    pub(in crate::node) const fn is_fenced(&self) -> bool {
        self.bootstrap.is_fenced()
    }

    /// Handles this node's removal from the cluster. A durable node revokes its ID, which would otherwise survive a
    /// restart.
    pub(super) fn on_removed(&mut self, cx: &mut Context<'_>) {
        self.fence.is_removed = true;
        if let Some(journal) = cx.worker.journal_mut() {
            journal.revoke(Revocation::Removed);
        }
    }

    pub(in crate::node) const fn is_removed(&self) -> bool {
        self.fence.is_removed
    }

    /// Whether the fence, or this node's removal, forbids this request.
    #[inline]
    pub(in crate::node) fn fences(&self, request: &Request) -> bool {
        (self.is_fenced() || self.is_removed()) && !is_export(request)
    }

    /// Fences this node if `gossip` shows that an older cluster exists.
    pub(super) fn check_seniority(&mut self, now: Instant, gossip: &Gossip) {
        let (Some(own), Some(other)) = (self.id(), gossip.cluster) else { return };
        if own == other {
            if gossip.body != FENCE_NOTICE {
                return;
            }
        } else {
            // A daemon without a map only remembers a cluster. It holds no data and serves nothing.
            let both_run = self.map.is_some() && gossip.beacon.epoch > Epoch(0);
            let is_initial = self.bootstrap.bootstrap_proposal().is_some();
            let yields =
                |time| must_yield((own, self.epoch()), (other, gossip.beacon.epoch), is_initial, time);
            if !both_run || self.is_replacement() || !self.bootstrap.wall_clock().is_some_and(yields) {
                return;
            }
            self.fence.must_notify = true;
        }
        self.fence.heard = now;
        if !self.is_fenced() {
            error!(self.log, "an older cluster has the same name; refusing clients"; "cluster" => own.short());
            self.bootstrap.set_fenced(true);
        }
    }

    /// Whether an operator has restored a backup into this cluster or recovered it by force, and so has chosen to keep it.
    /// A host of the lost cluster may return at any time, and must not stop it.
    fn is_replacement(&self) -> bool {
        self.map().is_some_and(|map| map.partitions.iter().any(|part| part.history > HistoryId(0)))
    }

    /// While the older cluster is heard, tells the other members, or joins that cluster if nothing would be left behind.
    pub(super) fn advance_fence(&mut self, cx: &mut Context<'_>) {
        if !std::mem::take(&mut self.fence.must_notify) {
            return;
        }
        if let Some(swim) = self.membership.swim() {
            swim.notify_fenced();
        }
        // The fence must be on disk first, because it keeps the node's next ID from bootstrapping.
        if self.is_fenced()
            && self.bootstrap.is_persisted()
            && self.is_alone_and_empty(cx)
            && let Some(journal) = cx.worker.journal_mut().filter(|journal| !journal.is_closed())
        {
            warn!(self.log, "removing this node from its empty cluster to join the older one");
            journal.revoke(Revocation::Removed);
        }
    }

    fn is_alone_and_empty(&self, cx: &Context<'_>) -> bool {
        // After a restart, a store shows all acknowledged writes only once its log is applied.
        let is_empty = |group: &Group| {
            group.leads()
                && group.is_current()
                && group.broadcast().unapplied_bytes() == 0
                && group.store().is_some_and(Store::is_empty)
        };
        self.map().is_some_and(|map| {
            map.nodes.len() == 1
                && map.partitions.iter().all(|part| cx.worker.group(part.group).is_some_and(is_empty))
        })
    }

    /// Serves clients again, because an administrator has abandoned the older cluster.
    ///
    /// # Errors
    /// If that cluster may still run.
    pub(super) fn lift_fence(&mut self, now: Instant) -> Result<String, String> {
        if now.saturating_since(self.fence.heard) < SILENCE_MIN {
            return Err(format!(
                "the older cluster has not been silent for {SILENCE_MIN:?}. To abandon its data and keep this daemon's \
                 cluster, stop all its daemons, then retry"
            ));
        }
        warn!(self.log, "older cluster abandoned by an administrator");
        self.bootstrap.set_fenced(false);
        Ok("abandoned the older cluster; this daemon is no longer fenced".to_owned())
    }
}

/// Whether an operator needs this request to inspect or save the data.
#[cold]
fn is_export(request: &Request) -> bool {
    match &request.body {
        RequestBody::Get { stale, .. } => *stale,
        RequestBody::Scan { .. } => true,
        RequestBody::Command(command) => {
            BackupRequest::matches(command)
                || matches!(Query::of(command), Ok(Query::List(list)) if !list.omits_locks)
        }
    }
}
