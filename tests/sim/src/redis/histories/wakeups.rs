//! The blocked clients, and the writes that must wake them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::redis::socket::Socket;

#[derive(Debug, Default)]
pub(crate) struct Waiters {
    pub(in crate::redis) started: u64,
    /// The unanswered clients, by the write that serves them.
    pub(in crate::redis) blocked: BTreeMap<String, Rc<RefCell<Socket>>>,
    /// The writes that have not been acknowledged yet.
    pub(in crate::redis) owed: Vec<String>,
}

impl Waiters {
    /// An acknowledged write whose client is still connected and blocked.
    pub(crate) fn stranded(&self) -> Option<String> {
        let connected = self.blocked.iter().filter(|(_, socket)| socket.borrow().closed.is_none());
        connected.map(|(write, _)| write).find(|write| !self.owed.contains(write)).cloned()
    }
}
