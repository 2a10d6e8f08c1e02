//! The requests to a daemon, and not to a partition.

use std::net::SocketAddr;

use bytes::Bytes;
use haystack_wire::ids::NodeId;
use haystack_wire::message::ClientMessage;
use haystack_wire::message::admin::AdminRequest;
use haystack_wire::message::inspection::Question;
use haystack_wire::message::maintenance::Maintenance;
use haystack_wire::message::shared::Change;
use haystack_wire::message::splitting::SplitSetting;

/// The daemon to which an admin request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AdminTarget {
    /// Any reachable daemon.
    Any,
    /// The daemon at this address.
    Address(SocketAddr),
    /// The daemon with this node ID.
    Node(NodeId),
}

/// A request to a daemon. Unless it names another answer, or is refused, it is answered by `Answer::Admin`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Control {
    /// A request for the status or the events, or an order.
    Admin(AdminRequest),
    /// A step of a restore or an upgrade.
    Maintain(Maintenance),
    /// Changes a setting for automatic splits or read leases.
    SetMode(SplitSetting),
    /// Changes the shared configuration.
    Configure(Box<Change>),
    /// Asks for the daemon's configuration. Answered by `Answer::Config`.
    ReadConfig,
    /// Asks for the actions from this number on. Answered by `Answer::Actions`.
    ReadActions(u64),
    /// Asks for the daemon's quarantined replicas.
    ReadQuarantine,
    /// Tells the daemon that this client is about to delete the keys with a prefix.
    DeletesPrefix(Bytes),
    /// Has the daemon pass a question on to this node. Answered by `Answer::Findings`.
    Inspect(NodeId, Box<Question>),
}

impl From<AdminRequest> for Control {
    fn from(request: AdminRequest) -> Self {
        Self::Admin(request)
    }
}

impl From<Maintenance> for Control {
    fn from(request: Maintenance) -> Self {
        Self::Maintain(request)
    }
}

impl From<Change> for Control {
    fn from(change: Change) -> Self {
        Self::Configure(Box::new(change))
    }
}

impl Control {
    /// Whether the request may be resent, also to another daemon that its target allows. Those that change the cluster
    /// are sent only once, because a delayed duplicate could undo a later change.
    pub(crate) const fn may_repeat(&self) -> bool {
        use AdminRequest::{AbandonOldData, Order, Resume};
        !matches!(
            self,
            Self::Maintain(_)
                | Self::SetMode(_)
                | Self::Inspect(..)
                | Self::Configure(_)
                | Self::Admin(AbandonOldData | Resume | Order { dry: false, .. })
        )
    }

    pub(crate) fn into_message(self, id: u64) -> ClientMessage {
        match self {
            Self::Admin(request) => ClientMessage::Admin { id, request },
            Self::Maintain(request) => ClientMessage::Maintain { id, request },
            Self::SetMode(setting) => ClientMessage::SetMode { id, setting },
            Self::Configure(change) => ClientMessage::Configure { id, change },
            Self::ReadConfig => ClientMessage::ReadConfig { id },
            Self::ReadActions(from) => ClientMessage::ReadActions { id, from },
            Self::ReadQuarantine => ClientMessage::ReadQuarantine { id },
            Self::DeletesPrefix(prefix) => ClientMessage::DeletesPrefix { id, prefix },
            Self::Inspect(node, question) => ClientMessage::Inspect { id, node, question },
        }
    }
}
