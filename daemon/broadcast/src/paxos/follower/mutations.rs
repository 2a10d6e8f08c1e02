//! Deliberately wrong steps of a follower, for mutation tests.

use super::{AcceptPiece, Broadcast, Follower, LogIndex, NodeId, SyncPiece};

pub(super) fn accept_unstaged(replica: &mut Broadcast, from: NodeId, piece: SyncPiece) {
    let SyncPiece { base, first, chain, decided, .. } = piece;
    if piece.snapshot.is_some() || first != base {
        replica.stage(from, piece);
        return replica.complete_sync();
    }
    replica.truncate(base);
    replica.accepted_round = replica.promised;
    replica.accept(AcceptPiece { first, chain, entries: piece.entries }, decided);
}

pub(super) fn buffered_end(follower: &Follower, len: LogIndex) -> LogIndex {
    follower.gap.values().map(AcceptPiece::end).fold(len, LogIndex::max)
}
