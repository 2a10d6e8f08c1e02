//! Compares the replicas' state digests.
//!
//! The leader names the end of its log. Each voter sends its digest to the others when it has applied exactly that much, and
//! judges only itself, so a leader that has diverged is found like any other replica.

use std::collections::BTreeMap;

use haystack_wire::ids::{LogIndex, NodeId, ViewId};
use haystack_wire::message::PeerMessage;

use super::{Group, Out, Sink, Trouble};

/// The latest comparison in the current view.
#[derive(Debug, Default)]
pub(super) struct Audit {
    index: LogIndex,
    /// Whether this replica has yet to reach `index`.
    pending: bool,
    digests: BTreeMap<NodeId, u128>,
}

impl Group {
    /// As leader, starts a comparison. Unless `repeat` is set, an idle group whose voters have all responded is left alone.
    pub fn begin_audit(&mut self, repeat: bool, sink: &mut Sink) {
        let index = self.broadcast.len();
        let is_done = self.audit.index == index && self.audit.digests.len() == self.replicas().len();
        if self.leads() && !self.broadcast.stopped() && index > LogIndex::ZERO && (repeat || !is_done) {
            self.send_audit(index, None, sink);
            self.on_audit(self.me, self.view(), index, None, sink);
        }
    }

    /// Handles the leader's request, or a voter's digest. The latter may arrive first.
    pub fn on_audit(
        &mut self,
        from: NodeId,
        view: ViewId,
        index: LogIndex,
        digest: Option<u128>,
        sink: &mut Sink,
    ) {
        if view != self.view() || !self.votes() || !self.replicas().contains(&from) {
            return;
        }
        if index > self.audit.index || index < self.audit.index && digest.is_none() {
            self.audit = Audit { index, ..Audit::default() };
        }
        match digest {
            None => {
                self.audit.pending = true;
                self.audit_at(self.broadcast.applied(), sink);
            }
            Some(digest) if index == self.audit.index => self.compare(from, digest, sink),
            Some(_) => {}
        }
    }

    /// Exactly the entries below `applied` are in the state.
    pub(super) fn audit_at(&mut self, applied: LogIndex, sink: &mut Sink) {
        if self.audit.pending && self.audit.index == applied {
            self.audit.pending = false;
            let digest = self.machine.digest();
            self.send_audit(applied, Some(digest), sink);
            self.compare(self.me, digest, sink);
        }
    }

    fn send_audit(&self, index: LogIndex, digest: Option<u128>, sink: &mut Sink) {
        let to = self.replicas().iter().copied().filter(|node| *node != self.me).collect();
        sink.push_back(Out::Broadcast {
            to,
            message: PeerMessage::Audit { group: self.id, view: self.view(), index, digest },
        });
    }

    fn compare(&mut self, from: NodeId, digest: u128, sink: &mut Sink) {
        let (group, index, voters) = (self.id, self.audit.index, self.replicas().len());
        let digests = &mut self.audit.digests;
        let is_new = digests.insert(from, digest) != Some(digest);
        let Some(own) = digests.get(&self.me).filter(|_| is_new) else { return };
        match digests
            .values()
            .find(|digest| 2 * digests.values().filter(|other| other == digest).count() > voters)
        {
            Some(agreed) if agreed != own => {
                sink.push_back(Out::Trouble { group, index, trouble: Trouble::Diverged });
                self.retire(Some((self.began(), None)), sink);
            }
            None if digests.len() == voters => {
                sink.push_back(Out::Trouble { group, index, trouble: Trouble::Disagreement })
            }
            _ => {}
        }
    }
}
