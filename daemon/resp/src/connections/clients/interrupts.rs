//! The requests to a connection from other connections, which any thread may serve.
//!
//! A request waits in the connection's [`Inbox`], which all threads share. It therefore reaches a connection that moves
//! between threads, and precedes whatever the client sends afterwards.

use haystack_commands::protocol::Reply;

use super::confirmation::{Confirmation, Pledge};
use crate::execution::backend::ConnectionId;
use crate::execution::tracking::Invalidation;

/// Tells a gateway of the pool that requests are waiting for one of its connections.
#[derive(Clone, Debug)]
pub struct Interrupt {
    /// The index of that gateway.
    pub gateway: usize,
    pub(crate) id: ConnectionId,
}

#[derive(Debug)]
pub(crate) enum Action {
    Kill(Pledge),
    /// Ends a blocked command with this reply.
    Unblock(Reply, Pledge),
    /// Passes on an invalidation, if the connection still has this user.
    Invalidate(Invalidation, String),
}

/// It holds at most one kill, one unblock, and a [backlog](super::backlog) of invalidations.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    /// Addresses the gateway that has last served the connection. `None` once the connection has ended.
    address: Option<Interrupt>,
    actions: Vec<Action>,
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

    /// Takes the requests, for the gateway that now serves the connection.
    pub(crate) fn take(&mut self, gateway: usize) -> Vec<Action> {
        self.address.iter_mut().for_each(|address| address.gateway = gateway);
        std::mem::take(&mut self.actions)
    }

    /// Drops all present and future requests, because the connection has ended.
    pub(crate) fn close(&mut self) {
        *self = Self::default();
    }
}
