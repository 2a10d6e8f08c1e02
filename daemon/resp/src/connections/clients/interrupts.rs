//! The requests to a connection from other connections, which any thread may serve.
//!
//! A request waits in the connection's [`Inbox`], which all threads share. It therefore reaches a connection that moves
//! between threads, and precedes whatever the client sends afterwards.

use std::sync::Arc;

use bytes::Bytes;
use haystack_commands::protocol::Reply;
use haystack_memory::{Budget, Share, Use};

use super::confirmation::{Acknowledgement, Confirmation};
use crate::execution::backend::ConnectionId;
use crate::execution::tracking::Invalidation;

/// The memory of the lines that wait for a monitor's thread. All monitors share the same lines.
const SHOWN_BYTES_MAX: usize = 16 << 20;

/// Tells a gateway of the pool that requests are waiting for one of its connections.
#[derive(Clone, Debug)]
pub struct Interrupt {
    /// The index of that gateway.
    pub gateway: usize,
    pub(crate) id: ConnectionId,
}

#[derive(Debug)]
pub(crate) enum Action {
    Kill(Acknowledgement),
    /// Ends a blocked command with this reply.
    Unblock(Reply, Acknowledgement),
    /// Passes on an invalidation, if the connection still has this user.
    Invalidate(Invalidation, String, Share),
    /// Lines for a monitor, or `None` if further ones were dropped.
    Show(Option<Arc<(Bytes, Share)>>),
}

impl Action {
    /// Covers output while it waits in an inbox. This cannot fail: in a shortage, it is the slow clients that must give way.
    pub(crate) fn cover(memory: &Budget, bytes: usize) -> Share {
        let mut share = memory.share(Use::Connections);
        share.set((size_of::<Self>() + bytes) as u64);
        share
    }
}

/// It holds at most one kill, one unblock, a [backlog](super::backlog) of invalidations, and a monitor's lines.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    /// Addresses the gateway that has last served the connection. `None` once the connection has ended.
    address: Option<Interrupt>,
    actions: Vec<Action>,
    /// The memory of the lines among the actions.
    shown_bytes: usize,
    /// The latest requests of these kinds.
    pub(super) kill: Option<Confirmation>,
    pub(super) unblock: Option<Confirmation>,
}

impl Inbox {
    pub(crate) fn new(gateway: usize, id: ConnectionId) -> Self {
        Self { address: Some(Interrupt { gateway, id }), ..Self::default() }
    }

    /// Adds a request, and returns the interrupt to send, unless one is on its way. An interrupt may miss a moving
    /// connection, which takes its requests when it arrives.
    pub(crate) fn push(&mut self, action: Action) -> Option<Interrupt> {
        let interrupt = self.address.clone()?;
        self.actions.push(action);
        (self.actions.len() == 1).then_some(interrupt)
    }

    /// Adds lines for a monitor, unless its thread is too far behind.
    pub(crate) fn show(&mut self, frames: &Arc<(Bytes, Share)>) -> Option<Interrupt> {
        if self.shown_bytes > SHOWN_BYTES_MAX {
            return None;
        }
        self.shown_bytes += size_of::<Action>() + frames.0.len();
        self.push(Action::Show((self.shown_bytes <= SHOWN_BYTES_MAX).then(|| Arc::clone(frames))))
    }

    /// Takes the requests, for the gateway that now serves the connection.
    pub(crate) fn take(&mut self, gateway: usize) -> Vec<Action> {
        self.address.iter_mut().for_each(|address| address.gateway = gateway);
        self.shown_bytes = 0;
        std::mem::take(&mut self.actions)
    }

    /// Drops all present and future requests, because the connection has ended.
    pub(crate) fn close(&mut self) {
        *self = Self::default();
    }
}
