//! Uses quarantined replicas as the data source for a forced recovery or a fork. They are kept in memory only during
//! such an operation.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::message::admin::ReplicaReport;
use haystack_wire::message::copies::{Rank, ReplicaPosition};
use haystack_wire::message::directory::{Partition, PartitionMap};
use haystack_wire::message::view::ViewStart;
use slog::info;

use super::Worker;
use crate::group::first_view;
use crate::storage::{Error, Quarantined};

/// How long replicas stay in memory after an administrator has last asked for them.
const KEPT: Duration = Duration::from_secs(120);

#[derive(Debug, Default)]
pub(super) struct Quarantine {
    replicas: Vec<Quarantined>,
    state: State,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Unread,
    Reading,
    Failed(Error),
    Read {
        expires: Instant,
    },
    Forking,
}

impl Quarantine {
    pub(super) const fn for_fork(replicas: Vec<Quarantined>) -> Self {
        Self { replicas, state: State::Forking }
    }

    pub(super) fn handle_read(&mut self, now: Instant, result: Result<Vec<Quarantined>, Error>) {
        *self = match result {
            Ok(replicas) => Self { replicas, state: State::Read { expires: now + KEPT } },
            Err(error) => Self { replicas: Vec::new(), state: State::Failed(error) },
        };
    }

    /// The rank and index of the best quarantined replica to recover a partition from.
    pub(super) fn best(&self, partition: &Partition) -> Option<(Rank, usize)> {
        self.replicas
            .iter()
            .zip(0..)
            .filter_map(|(replica, at)| Some((replica.position.rank_for(partition)?, at)))
            .max()
    }

    /// Takes the best quarantined replica of a partition, after applying the splits that it has missed.
    fn take(&mut self, map: &PartitionMap, partition: &Partition) -> Option<Quarantined> {
        let (_, at) = self.best(partition)?;
        let mut source = self.replicas.swap_remove(at);
        let mut parts = Vec::new();
        for child in map.partitions.iter().rev() {
            if let Some((_, view, accepted, len)) = source.position.rank_for(child)
                && let Some(store) = source.store.divide(len, child.first, child.group)
            {
                let position = ReplicaPosition {
                    group: child.group,
                    slots: store.slots(),
                    view,
                    accepted,
                    ..source.position
                };
                parts.push(Quarantined { position, store });
            }
        }
        source.position.slots = source.store.slots();
        parts.push(source);
        let wanted = parts.extract_if(.., |part| part.position.group == partition.group).next();
        self.replicas.append(&mut parts);
        wanted
    }
}

impl Worker {
    /// Reports the quarantined replicas of the partitions in which this node has no vote. `None` while the files are
    /// being read.
    ///
    /// # Errors
    /// If the files cannot be read. The next call tries again.
    pub(in crate::node) fn read_quarantine(
        &mut self,
        now: Instant,
    ) -> Result<Option<Vec<ReplicaReport>>, Error> {
        let Some(map) = self.map.clone() else { return Ok(Some(Vec::new())) };
        let absent: Vec<&Partition> =
            map.partitions.iter().filter(|part| self.voter(part.group).is_none()).collect();
        match (&mut self.quarantine.state, &mut self.journal) {
            (state @ State::Unread, Some(journal)) => {
                journal.read_quarantine(
                    map.cluster,
                    absent.iter().map(|part| part.slots()).collect(),
                    &self.config,
                );
                *state = State::Reading;
                return Ok(None);
            }
            (State::Reading, _) => return Ok(None),
            (State::Failed(error), _) => {
                let error = error.clone();
                self.quarantine.state = State::Unread;
                return Err(error);
            }
            (State::Read { expires }, _) => *expires = now + KEPT,
            (State::Unread | State::Forking, _) => {}
        }
        let report = |partition: &Partition| {
            let ((history, view, accepted, len), at) = self.quarantine.best(partition)?;
            let store = &self.quarantine.replicas[at].store;
            Some(ReplicaReport {
                group: partition.group,
                history,
                view,
                accepted,
                leader: None,
                live: 0,
                len,
                decided: len,
                applied: len,
                keys: store.len(),
                bytes: store.bytes(),
                sessions: store.sessions(),
                stuck: false,
            })
        };
        Ok(Some(absent.into_iter().filter_map(report).collect()))
    }

    /// Starts a partition of a forked cluster from this node's copied replica, unless it has already been started.
    pub(in crate::node) fn load_forked(&mut self, now: Instant, map: &PartitionMap, partition: &Partition) {
        if let Some(old) = self.mapped_view(partition.group).filter(|_| !self.knows(partition.group)) {
            self.recover_quarantined(now, map, partition, old);
        }
    }

    pub(in crate::node) fn end_fork(&mut self, now: Instant) {
        if self.quarantine.state == State::Forking {
            info!(
                self.log,
                "fork complete. The copied files stay in quarantine; delete them once `haystackctl status` is ok"
            );
            self.journal.iter_mut().for_each(|journal| journal.end_fork());
            self.release_quarantine(now);
        }
    }

    /// Recovers a partition from its best quarantined replica, with this node as the only voter. `old` is its newest
    /// known view.
    pub(super) fn recover_quarantined(
        &mut self,
        now: Instant,
        map: &PartitionMap,
        partition: &Partition,
        old: ViewStart,
    ) {
        let Some(source) = self.quarantine.take(map, partition) else { return };
        if let State::Read { expires } = &mut self.quarantine.state {
            *expires = now + KEPT;
        }
        // Also recover split-off groups that the map lacks, since an administrator cannot see them.
        let rest = source.position.slots.last.0 + 1..=partition.last.0;
        let is_child = |child: &mut Quarantined| {
            rest.contains(&child.position.slots.first.0) && !self.groups.contains_key(&child.position.group)
        };
        let children: Vec<Quarantined> = self.quarantine.replicas.extract_if(.., is_child).collect();
        for Quarantined { position, store } in [source].into_iter().chain(children) {
            let old = ViewStart {
                history: old.history.max(position.history),
                view: old.view.max(position.view),
                ..first_view(position.group, old.replicas.clone(), None)
            };
            self.recover_from_state(now, old, store);
        }
    }

    pub(super) fn expire_quarantine(&mut self, now: Instant) {
        if matches!(self.quarantine.state, State::Read { expires } if expires <= now) {
            self.release_quarantine(now);
        }
    }

    fn release_quarantine(&mut self, now: Instant) {
        let replicas = std::mem::take(&mut self.quarantine).replicas;
        self.snapshots
            .discard(now, replicas.into_iter().map(|replica| replica.store.into_remains()).collect());
    }
}
