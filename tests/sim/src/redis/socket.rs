//! The state of a simulated Redis connection.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use haystack_resp::Reply;

pub(crate) type Command = Vec<String>;

/// When a gateway's process died, once it has.
pub(super) type Death = Rc<Cell<Option<u64>>>;

/// Belongs to a gateway's process, and records the time at which it is dropped.
#[derive(Debug, Default)]
pub(super) struct Life(pub(super) Death);

impl Drop for Life {
    fn drop(&mut self) {
        self.0.set(Some(crate::clock::time()));
    }
}

/// State shared between a task and the driver.
#[derive(Debug, Default)]
pub(super) struct Socket {
    pub(super) now: u64,
    /// Whether workloads may start new commands.
    pub(super) is_active: bool,
    /// When the task wants to be polled.
    pub(super) wakes: u64,
    pub(super) unsent: Vec<u8>,
    /// The unanswered commands, each with the number of bytes that follow it in its pipeline.
    pub(super) pending: VecDeque<(Command, usize)>,
    pub(super) replies: Vec<Reply>,
    /// Once the connection has subscribed, the channels and payloads of the messages that it has received.
    pub(super) messages: Option<Vec<(Bytes, Bytes)>>,
    /// The RESP3 pushes, each with the command that was next to be answered when it arrived.
    pub(super) pushes: Vec<(Reply, Option<Command>)>,
    /// Whether the client has closed the connection, and the gateway has yet to notice.
    pub(super) is_closing: bool,
    /// When the connection was closed, or its gateway died.
    pub(super) closed: Option<u64>,
    /// Whether the gateway has closed the connection behind the latest replies, because it is isolated.
    pub(super) is_withdrawn: bool,
}
