//! SWIM outputs and counters.

use haystack_instrument::counters;
use haystack_wire::ids::{ClusterId, NodeId};
use haystack_wire::message::membership::{Beacon, Gossip, Member};

use core::net::SocketAddr;

/// Actions and events, which the caller drains after every call. Each call produces a bounded number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a gossip message.
    Send {
        /// The receiver's address.
        to: SocketAddr,
        /// The receiver, if known.
        node: Option<NodeId>,
        /// The message, of at most `GOSSIP_LIMIT` bytes.
        gossip: Gossip,
        /// Whether to send the message over the perfect link to the receiver, if one exists.
        reliable: bool,
    },
    /// A member joined or recovered.
    Alive(Member),
    /// A live member's address, name, version or metadata changed.
    Changed(Member),
    /// A live member does not answer; it may still refute.
    Suspect(NodeId),
    /// A member did not refute in time, or has a successor. It may come back.
    Dead(NodeId),
    /// A member announced its departure (even if it was unknown here), or a live member is proven to have exited. The
    /// departure is permanent.
    Left(NodeId),
    /// `old` no longer answers, and another process has taken over its state directory. Emitted after the `Dead` event
    /// for `old`.
    Succeeded {
        /// The process that ended.
        old: NodeId,
        /// The process that now uses the state directory.
        by: NodeId,
    },
    /// A newer directory beacon arrived.
    Beacon {
        /// The merged beacon.
        beacon: Beacon,
        /// The beacon's sender.
        from: NodeId,
    },
    /// A conflict was detected.
    Conflict(Conflict),
    /// A reported conflict no longer exists.
    Resolved(Conflict),
}

/// A conflict that an administrator must resolve.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Conflict {
    /// Another cluster runs under the same name and key.
    Cluster {
        /// The other cluster's ID.
        cluster: ClusterId,
        /// The address of one of its daemons.
        addr: SocketAddr,
    },
    /// Two live members have the same name.
    Name {
        /// The name.
        name: String,
        /// The member with the lower ID.
        first: NodeId,
        /// The member with the higher ID.
        second: NodeId,
    },
    /// A process at `addr` uses the ID of a member or of this node.
    Identity {
        /// The duplicated ID.
        node: NodeId,
        /// The other process's address.
        addr: SocketAddr,
    },
    /// A process claims to succeed one that still responds, so its state directory is a copy.
    StateDirectory {
        /// The supposed predecessor, which still responds.
        old: NodeId,
        /// The claimed successor.
        new: NodeId,
    },
    /// The cluster has permanently removed this node, which needs a new ID to rejoin.
    Gone {
        /// The member that reported the removal.
        by: NodeId,
    },
    /// Forged updates have exhausted this node's incarnation numbers. It needs a new ID to refute suspicions.
    Exhausted,
}

counters! {
    /// Counters of a membership.
    pub(super) struct Counters;

    /// Messages received and processed.
    received,
    /// Messages sent.
    sent,
    /// Probes started.
    probes,
    /// Probes that got no response.
    probes_failed,
    /// Suspicions of this node that it refuted.
    refuted,
    /// Members suspected.
    suspected,
    /// Members declared dead.
    died,
    /// Inconclusive checks of whether a restarted node's previous process is dead.
    successions_open,
    /// Messages from another cluster.
    drop_cluster,
    /// Messages other than join requests from processes without a cluster.
    drop_outsider,
    /// Messages with this node's own ID as the sender.
    drop_self,
    /// Messages after this node left.
    drop_silent,
    /// Pings for another process.
    drop_not_me,
    /// Responses without a pending request.
    drop_late,
    /// Member-only requests from non-members.
    drop_unknown,
    /// Invalid digest pages.
    drop_page,
    /// Members dropped because the table is full.
    drop_full,
    /// Indirect probes dropped because their limit was reached.
    drop_relay,
    /// Unknown senders asked to identify themselves.
    invited,
    /// Responses to unknown senders suppressed to prevent amplification.
    drop_amplified,
    /// Records deferred because too many were requested.
    drop_pages,
    /// Updates that violate the protocol.
    drop_forged,
    /// Failure reports from members that are themselves considered dead.
    drop_accuser,
    /// Updates of members that left.
    drop_left,
    /// Join requests with a different list of initial members.
    founders_differ,
}
