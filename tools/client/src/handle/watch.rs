//! Watches: streams of the changes to a key or prefix.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use event_listener::EventListener;
use futures_core::Stream;
use haystack_client_core::{Error, Wait};
use haystack_wire::ids::Version;
use haystack_wire::message::data::{self as wire, Pattern};

use super::lookahead::{Lookahead, Take};
use super::shared::Owned;
use super::{Client, ClientError, ResumeToken, own};
use crate::CollectionType;
use crate::core::data::{TypedEvent, Watcher};
use crate::event_loop;

/// The keys that [`Client::watch_with`] watches, and the position from which it starts.
#[derive(Clone, Debug)]
#[must_use]
pub struct WatchOptions {
    pub(super) pattern: Pattern,
    resume: Option<ResumeToken>,
    collections: bool,
}

impl WatchOptions {
    /// Watches one key.
    pub fn key(key: impl AsRef<[u8]>) -> Self {
        Self { pattern: Pattern::Key(own(key)), resume: None, collections: false }
    }

    /// Watches all keys that start with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self { pattern: Pattern::Prefix(own(prefix)), resume: None, collections: false }
    }

    /// Fills in [`Event::collection`]. Each batch of changes that has an empty value then costs a second request.
    pub const fn with_collections(mut self) -> Self {
        self.collections = true;
        self
    }

    /// Continues an earlier watch of the same keys from its [`Watch::resume_token`]. The cluster keeps changes for up to
    /// 5 minutes.
    pub fn resume(mut self, token: ResumeToken) -> Self {
        self.resume = Some(token);
        self
    }
}

/// A change of a watched key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// The key.
    pub key: Bytes,
    /// The log position of the change. For a put, this is the new value's version.
    pub version: Version,
    /// What happened.
    pub kind: EventKind,
    /// The type of the collection that a put with an empty value stands for. Needs [`WatchOptions::with_collections`].
    pub collection: Option<CollectionType>,
}

/// What happened to a key. A change of only its time to live is not an event, except through the Redis port, which
/// writes the value again.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EventKind {
    /// The key was set to this value.
    Put(Bytes),
    /// The key was deleted.
    Deleted,
    /// The key's time to live ended.
    Expired,
}

impl Event {
    /// The new value, or `None` if the key is gone.
    pub const fn value(&self) -> Option<&Bytes> {
        match &self.kind {
            EventKind::Put(value) => Some(value),
            EventKind::Deleted | EventKind::Expired => None,
        }
    }

    pub(super) fn new((event, collection): TypedEvent) -> Self {
        let kind = match event.kind {
            wire::EventKind::Put(value) => EventKind::Put(value),
            wire::EventKind::Deleted => EventKind::Deleted,
            wire::EventKind::Expired => EventKind::Expired,
        };
        Self { key: event.key, version: event.version, kind, collection }
    }
}

/// A stream of changes, from [`Client::watch`]. It has every change once, in order per key.
///
/// It waits through failovers and outages, and ends only after an error. It buffers one batch per partition: a reader
/// that falls too far behind gets [`ClientError::HistoryLost`], never a silent gap.
#[derive(Debug)]
#[must_use = "dropping a watch ends it"]
pub struct Watch {
    task: Owned<Lookahead<TypedEvent>>,
    listener: Option<EventListener>,
    has_ended: bool,
}

impl Watch {
    /// Returns the next change. Dropping the future does not lose a change.
    pub async fn next(&mut self) -> Option<Result<Event, ClientError>> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// The position just after the events that were returned, for [`WatchOptions::resume`].
    pub fn resume_token(&self) -> ResumeToken {
        self.task.with(|state| state.machine.resume_token()).expect("the watch was established")
    }

    /// Whether all watched partitions are responding. It becomes false once a partition has been silent for the
    /// client's timeout plus the long-poll time of up to 2 s.
    pub fn has_contact(&self) -> bool {
        has_contact(&self.task)
    }

    /// Like [`next`](Self::next), but after the watch has failed, keeps returning its error instead of `None`.
    pub(super) async fn next_event(&mut self) -> Result<Event, ClientError> {
        poll_fn(|cx| self.poll_event(cx)).await
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Result<Event, ClientError>> {
        let polled = self.task.poll_until(&mut self.listener, cx, |state| {
            state.machine.pop().map_err(ClientError::from).transpose()
        });
        let (event, needs_poll) = ready!(polled)?;
        if needs_poll {
            self.task.schedule();
        }
        Poll::Ready(Ok(Event::new(event)))
    }
}

pub(super) fn has_contact<T>(task: &Owned<Lookahead<T>>) -> bool {
    task.with(|state| state.map_error.is_none() && state.machine.watcher.has_contact())
}

impl Stream for Watch {
    type Item = Result<Event, ClientError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.has_ended {
            return Poll::Ready(None);
        }
        let next = ready!(this.poll_event(cx));
        this.has_ended = next.is_err();
        Poll::Ready(Some(next))
    }
}

impl Client {
    /// Watches a key. The stream has every change that is made after this call returns.
    ///
    /// To maintain a local copy of the key, use [`watch_initial`](Self::watch_initial).
    ///
    /// # Errors
    /// If the watch is refused, or is not established within the timeout.
    pub async fn watch(&self, key: impl AsRef<[u8]>) -> Result<Watch, ClientError> {
        self.watch_with(WatchOptions::key(key)).await
    }

    /// Like [`watch`](Self::watch), for all keys that start with `prefix`. Changes of different keys may arrive in any
    /// order, even those of one transaction.
    pub async fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Watch, ClientError> {
        self.watch_with(WatchOptions::prefix(prefix)).await
    }

    /// Like [`watch`](Self::watch), with options.
    ///
    /// # Errors
    /// The errors of [`watch`](Self::watch), and [`ClientError::HistoryLost`] if a resume token is too old.
    pub async fn watch_with(&self, options: WatchOptions) -> Result<Watch, ClientError> {
        let task = self.establish(options, false, Watcher::poll_typed_event).await?;
        Ok(Watch { task, listener: None, has_ended: false })
    }

    /// Starts a watcher, and waits until it is established. One that keeps a copy lists the keys unless it resumes.
    pub(super) async fn establish<T: Send + 'static>(
        &self,
        options: WatchOptions,
        keeps_copy: bool,
        take: Take<T>,
    ) -> Result<Owned<Lookahead<T>>, ClientError> {
        let mut watcher = match &options.resume {
            Some(token) => Watcher::resume(options.pattern, token)?,
            None if keeps_copy => Watcher::initial(options.pattern),
            None => Watcher::new(options.pattern),
        };
        watcher.set_keeps_copy(keeps_copy);
        let watcher = if options.collections { watcher.with_types() } else { watcher };
        let deadline = self.task_deadline();
        let task = Owned::start(&self.shared, Lookahead::new(watcher, take), self.timeout, Some(deadline));
        let established = task.until(|state| {
            let watcher = &state.machine.watcher;
            if watcher.is_established() {
                return Some(Ok(()));
            }
            if let Some(error) = watcher.error() {
                return Some(Err(error.clone().into()));
            }
            let timeout = || watcher.last_error().cloned().unwrap_or(Error::Timeout(Wait::Daemon));
            let error = state.map_error.clone().or_else(|| (event_loop::now() >= deadline).then(timeout))?;
            Some(Err(error.into()))
        });
        established.await?;
        Ok(task)
    }
}
