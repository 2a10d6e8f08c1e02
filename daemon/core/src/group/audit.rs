//! Compares the replicas' state digests.
//!
//! The leader announces its log length as the index to audit. On applying exactly that many entries, each voter sends
//! its digest to the others. Each voter checks only its own digest against the majority's, so a diverged leader is
//! detected like any other replica.

use haystack_wire::ids::{LogIndex, NodeId, ViewId};
use haystack_wire::message::PeerMessage;
use haystack_wire::sorted::SortedMap;

use super::replica::Replica;
use super::{Out, Sink, Trouble};

/// The latest comparison in the current view. Its methods return true if this replica has diverged and must retire.
#[derive(Debug, Default)]
pub(super) struct Audit {
    index: LogIndex,
    /// Whether this replica has yet to reach `index`.
    pending: bool,
    digests: SortedMap<NodeId, u128>,
}

impl Audit {
    pub(super) fn begin_audit(&mut self, replica: &Replica, repeat: bool, sink: &mut Sink) -> bool {
        let index = replica.broadcast.len();
        let is_done = self.index == index && self.digests.len() == replica.replicas().len();
        if replica.leads() && !replica.broadcast.stopped() && index > LogIndex::ZERO && (repeat || !is_done) {
            send_audit(replica, index, None, sink);
            return self.on_audit(replica, replica.me, replica.view(), index, None, sink);
        }
        false
    }

    pub(super) fn on_audit(
        &mut self,
        replica: &Replica,
        from: NodeId,
        view: ViewId,
        index: LogIndex,
        digest: Option<u128>,
        sink: &mut Sink,
    ) -> bool {
        if view != replica.view() || !replica.votes() || !replica.replicas().contains(&from) {
            return false;
        }
        if index > self.index || index < self.index && digest.is_none() {
            *self = Audit { index, ..Audit::default() };
        }
        match digest {
            None => {
                self.pending = true;
                self.audit_at(replica, replica.broadcast.applied(), sink)
            }
            Some(digest) if index == self.index => self.compare(replica, from, digest, sink),
            Some(_) => false,
        }
    }

    /// Sends and compares this replica's digest if its applied index, `applied`, is the index being audited.
    #[inline]
    pub(super) fn audit_at(&mut self, replica: &Replica, applied: LogIndex, sink: &mut Sink) -> bool {
        if self.pending && self.index == applied && !replica.broadcast.is_emptied() {
            self.pending = false;
            let digest = replica.machine.digest();
            send_audit(replica, applied, Some(digest), sink);
            return self.compare(replica, replica.me, digest, sink);
        }
        false
    }

    fn compare(&mut self, replica: &Replica, from: NodeId, digest: u128, sink: &mut Sink) -> bool {
        let group = replica.id();
        let index = self.index;
        let voters = replica.replicas().len();
        let digests = &mut self.digests;
        let is_new = digests.insert(from, digest) != Some(digest);
        let Some(own) = digests.get(&replica.me).filter(|_| is_new) else { return false };
        match digests
            .values()
            .find(|digest| 2 * digests.values().filter(|other| other == digest).count() > voters)
        {
            Some(agreed) if agreed != own => {
                sink.push_back(Out::Trouble { group, index, trouble: Trouble::Diverged });
                return true;
            }
            None if digests.len() == voters => {
                sink.push_back(Out::Trouble { group, index, trouble: Trouble::Disagreement })
            }
            _ => {}
        }
        false
    }
}

fn send_audit(replica: &Replica, index: LogIndex, digest: Option<u128>, sink: &mut Sink) {
    let to = replica.peers().into();
    sink.push_back(Out::Broadcast {
        to,
        message: PeerMessage::Audit { group: replica.id(), view: replica.view(), index, digest },
    });
}
