//! A watcher from which the I/O thread takes one item in advance.
//!
//! A watcher polls a partition again only once that partition's changes have been taken. Most answers have a single item,
//! so the thread can then poll at once, and the application need not wake it for that.

use haystack_client_core::Error;
use haystack_wire::Instant;
use haystack_wire::message::directory::PartitionMap;

use super::ResumeToken;
use super::task::Machine;
use crate::core::data::{Answer, Request, Tag, TaskError, Watcher};

/// Takes a watcher's next item. After an error, it keeps returning that error.
pub(super) type Take<T> = fn(&mut Watcher) -> Result<Option<T>, TaskError>;

pub(super) struct Lookahead<T> {
    pub(super) watcher: Watcher,
    take: Take<T>,
    /// The next item, and the position before it.
    next: Option<(T, Option<ResumeToken>)>,
}

impl<T> Lookahead<T> {
    pub(super) const fn new(watcher: Watcher, take: Take<T>) -> Self {
        Self { watcher, take, next: None }
    }

    /// The next item, and whether taking it may have made a request due.
    pub(super) fn pop(&mut self) -> Result<Option<(T, bool)>, TaskError> {
        match self.next.take() {
            Some((item, _)) => Ok(Some((item, false))),
            None => Ok((self.take)(&mut self.watcher)?.map(|item| (item, true))),
        }
    }

    /// The position after the items that [`Self::pop`] has returned.
    pub(super) fn resume_token(&self) -> Option<ResumeToken> {
        self.next.as_ref().map_or_else(|| self.watcher.resume_token(), |(_, before)| before.clone())
    }
}

impl<T: Send + 'static> Machine for Lookahead<T> {
    fn poll_request(&mut self, map: &PartitionMap, now: Instant) -> Option<(Tag, Request)> {
        self.watcher.poll_request(map, now)
    }

    fn handle_outcome(&mut self, tag: Tag, outcome: Result<Answer, Error>, now: Instant) {
        self.watcher.handle_outcome(tag, outcome, now);
        if self.next.is_none() {
            // A token takes time for each partition, and most answers to an idle watch are empty.
            let before = self.watcher.has_events().then(|| self.watcher.resume_token()).flatten();
            self.next = (self.take)(&mut self.watcher).ok().flatten().map(|item| (item, before));
        }
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.watcher.poll_timeout()
    }
}
