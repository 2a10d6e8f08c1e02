//! Watches that start from the current state.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use event_listener::EventListener;
use futures_core::Stream;
use haystack_wire::message::data::Pattern;

use super::lookahead::{Lookahead, Take};
use super::shared::Owned;
use super::watch::has_contact;
use super::{Client, ClientError, Event, WatchOptions};
use crate::core::data::{self, Watcher};

const TAKE: Take<data::Update> = |watcher| watcher.poll_update(usize::MAX);

/// What to do with a local copy of the watched keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Update {
    /// Apply all of these events, in order. An existing key arrives as a put. A removal may name a key that the copy lacks.
    Changes(Vec<Event>),
    /// The copy is complete. From now on, it is after each update a state that each partition has had.
    Synced,
    /// Empty the copy, because changes were lost or would arrive in steps. The existing keys follow again, and then [`Self::Synced`].
    Reset,
}

/// A stream of the existing keys and then of their changes, from [`Client::watch_initial`].
///
/// No key ever moves backward, and no change is missed without an [`Update::Reset`]. The stream waits through failovers
/// and outages, and ends only after an error.
#[derive(Debug)]
#[must_use = "dropping a watch ends it"]
pub struct InitialWatch {
    client: Client,
    pattern: Pattern,
    task: Owned<Lookahead<data::Update>>,
    listener: Option<EventListener>,
    has_ended: bool,
}

impl InitialWatch {
    /// Returns the next update. Dropping the future does not lose an update.
    pub async fn next(&mut self) -> Option<Result<Update, ClientError>> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// See [`Watch::has_contact`](super::Watch::has_contact).
    pub fn has_contact(&self) -> bool {
        has_contact(&self.task)
    }

    /// Like [`next`](Self::next), but after the watch has failed, keeps returning its error instead of `None`.
    pub(super) async fn next_update(&mut self) -> Result<Update, ClientError> {
        poll_fn(|cx| self.poll_update(cx)).await
    }

    fn poll_update(&mut self, cx: &mut Context<'_>) -> Poll<Result<Update, ClientError>> {
        let polled = self.task.poll_until(&mut self.listener, cx, |state| {
            state.machine.pop().map_err(ClientError::from).transpose()
        });
        let polled = ready!(polled);
        let needs_poll = matches!(polled, Ok((_, true)));
        let update = match polled.map(|(update, _)| update) {
            Ok(data::Update::Changes(events)) => {
                Update::Changes(events.into_iter().map(Event::new).collect())
            }
            Ok(data::Update::Synced) => Update::Synced,
            // A full restore may have replaced the cluster.
            Err(ClientError::HistoryLost | ClientError::OtherCluster) => {
                let watcher = Lookahead::new(Watcher::initial(self.pattern.clone()).with_types(), TAKE);
                self.task = Owned::start(&self.client.shared, watcher, self.client.timeout, None);
                Update::Reset
            }
            Err(error) => return Poll::Ready(Err(error)),
        };
        if needs_poll {
            self.task.schedule();
        }
        Poll::Ready(Ok(update))
    }
}

impl Stream for InitialWatch {
    type Item = Result<Update, ClientError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.has_ended {
            return Poll::Ready(None);
        }
        let next = ready!(this.poll_update(cx));
        this.has_ended = next.is_err();
        Poll::Ready(Some(next))
    }
}

impl Client {
    /// Starts a watch that maintains a local copy of some keys: it reports the existing keys, then [`Update::Synced`],
    /// and then every change. It always fills in [`Event::collection`].
    ///
    /// With a [resume token](WatchOptions::resume), the caller has the copy already, and the watch begins with its changes.
    ///
    /// # Errors
    /// The errors of [`watch_with`](Self::watch_with).
    pub async fn watch_initial(&self, options: WatchOptions) -> Result<InitialWatch, ClientError> {
        let pattern = options.pattern.clone();
        let task = self.establish(options.with_collections(), true, TAKE).await?;
        Ok(InitialWatch { client: self.clone(), pattern, task, listener: None, has_ended: false })
    }
}
