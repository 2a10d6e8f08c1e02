//! Listing and deleting by prefix.

use std::future::poll_fn;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use event_listener::EventListener;
use futures_core::Stream;
use haystack_wire::ids::Version;
use haystack_wire::internal::is_listed;
use haystack_wire::message::data::{Listed, TypedEntry};
use haystack_wire::message::rows::Type;
use haystack_wire::slot::slot_of;

use super::shared::Owned;
use super::{Client, ClientError, Op, OpResult, Txn, own};
use crate::core::data::Lister;

/// The maximum number of keys that `delete_prefix` collects before it deletes them. [`DELETE_BYTES_MAX`] limits their
/// total size, which also keeps each transaction below its size limit.
const DELETE_KEYS_MAX: usize = 16 * DELETE_BATCH;
/// The maximum number of keys deleted per transaction. Applying a full batch blocks a replica for about a millisecond.
const DELETE_BATCH: usize = 1000;
const DELETE_BYTES_MAX: usize = 1024 * 1024;

/// Selects the entries that [`Client::list_with`] returns.
#[derive(Clone, Debug)]
#[must_use]
pub struct ListOptions {
    prefix: Bytes,
    after: Option<Bytes>,
    values: bool,
    collections: bool,
}

impl ListOptions {
    /// Lists the keys that start with `prefix`, with their values.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self { prefix: own(prefix), after: None, values: true, collections: false }
    }

    /// Lists only keys after this one, for example to continue a listing that failed.
    pub fn after(mut self, key: impl AsRef<[u8]>) -> Self {
        self.after = Some(own(key));
        self
    }

    /// Leaves the values empty, which saves transferring them.
    pub const fn keys_only(mut self) -> Self {
        self.values = false;
        self.with_collections()
    }

    /// Returns each collection of the Redis port with an empty value and its [type](Entry::collection), instead of
    /// ending with [`ClientError::Collection`].
    pub const fn with_collections(mut self) -> Self {
        self.collections = true;
        self
    }
}

/// A key of a listing. Key and value share the buffer of their page, so copy any that you keep for long.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// The value; empty with [`ListOptions::keys_only`].
    pub value: Bytes,
    /// The version.
    pub version: Version,
    /// The remaining time to live when the page was read, or `None` if the key does not expire.
    pub ttl: Option<Duration>,
    /// The type of the collection that the key holds, or `None` for a string.
    pub collection: Option<Type>,
}

/// A stream of entries in key order, from [`Client::list`]. It ends after the last entry or the first error.
#[derive(Debug)]
#[must_use = "a listing has no effect unless it is read"]
pub struct List {
    task: Owned<Lister>,
    options: ListOptions,
    listener: Option<EventListener>,
    has_ended: bool,
}

impl List {
    /// Returns the next entry. Dropping the future does not lose an entry.
    pub async fn next(&mut self) -> Option<Result<Entry, ClientError>> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl Stream for List {
    type Item = Result<Entry, ClientError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.has_ended {
            return Poll::Ready(None);
        }
        let mut needs_page = false;
        let polled = this.task.poll_until(&mut this.listener, cx, |state| {
            let was_waiting = state.machine.is_waiting();
            let found = loop {
                match state.machine.poll_typed_entry() {
                    Ok(Some(entry)) if !is_listed(&this.options.prefix, &entry.listed.key) => {}
                    found => break found,
                }
            };
            needs_page |= !was_waiting && state.machine.is_waiting();
            match found {
                Err(error) => Some(Err(error.into())),
                Ok(None) if !state.machine.is_finished() => Some(Err(state.map_error.clone()?.into())),
                Ok(Some(TypedEntry { listed, kind: Some(kind) })) if !this.options.collections => {
                    Some(Err(ClientError::Collection { key: listed.key, kind }))
                }
                Ok(found) => Some(Ok(found)),
            }
        });
        if needs_page {
            this.task.schedule();
        }
        let next = ready!(polled).transpose();
        this.has_ended = !matches!(next, Some(Ok(_)));
        let entry = |TypedEntry { listed: Listed { key, item }, kind }| Entry {
            collection: kind,
            key,
            value: item.value,
            version: item.version,
            ttl: item.ttl_ms.map(Duration::from_millis),
        };
        Poll::Ready(next.map(|listed| listed.map(entry)))
    }
}

impl Client {
    /// Lists the keys that start with `prefix` in key order, with their values. Pages are fetched as the stream is read.
    ///
    /// A listing is not a snapshot. It includes every key that exists for its whole duration, and no key twice. The
    /// timeout applies to each page.
    ///
    /// It ends with [`ClientError::Collection`] at a hash, list or other collection. The keys of Redis databases 1 to 15
    /// and other internal keys are left out, unless `prefix` begins with `{haystack.`.
    pub fn list(&self, prefix: impl AsRef<[u8]>) -> List {
        self.list_with(ListOptions::prefix(prefix))
    }

    /// Like [`list`](Self::list), with options.
    pub fn list_with(&self, options: ListOptions) -> List {
        let lister = Lister::typed(options.prefix.clone(), options.after.clone(), options.values);
        self.start_list(lister, options)
    }

    fn start_list(&self, lister: Lister, options: ListOptions) -> List {
        let task = Owned::start(&self.shared, lister, self.timeout, None);
        List { task, options, listener: None, has_ended: false }
    }

    /// Deletes the keys that start with `prefix`, and returns their number. It needs the rights to read and to write.
    ///
    /// This is not atomic: it lists the keys and deletes them in batches, each with its own timeout. A key that is
    /// written meanwhile may remain.
    ///
    /// # Errors
    /// After any error, even a definite one, some keys may have been deleted. Call it again to delete the rest.
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<u64, ClientError> {
        self.delete_prefix_with(prefix, |_| ControlFlow::Continue(())).await
    }

    /// Like [`delete_prefix`](Self::delete_prefix). After each batch, `progress` gets the number of keys deleted so far, and
    /// may end the call early.
    pub async fn delete_prefix_with(
        &self,
        prefix: impl AsRef<[u8]>,
        mut progress: impl FnMut(u64) -> ControlFlow<()>,
    ) -> Result<u64, ClientError> {
        let options = ListOptions::prefix(prefix).keys_only();
        let mut deleted = 0;
        if self
            .delete_listed(self.list_with(options.clone()), &mut deleted, &mut progress)
            .await?
            .is_continue()
        {
            // A queue whose jobs are all being worked on is an absent key, to which they could still return.
            let emptied = self.start_list(Lister::of_emptied(options.prefix.clone()), options);
            match self.delete_listed(emptied, &mut deleted, &mut progress).await {
                // A daemon of release 0.7.0 cannot list them.
                Ok(_) | Err(ClientError::FeatureLevel) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(deleted)
    }

    async fn delete_listed(
        &self,
        mut list: List,
        deleted: &mut u64,
        progress: &mut impl FnMut(u64) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, ClientError> {
        loop {
            let mut keys = Vec::new();
            let mut bytes = 0;
            while keys.len() < DELETE_KEYS_MAX
                && bytes < DELETE_BYTES_MAX
                && let Some(entry) = list.next().await
            {
                let key = entry?.key;
                bytes += key.len();
                keys.push(key);
            }
            if keys.is_empty() {
                return Ok(ControlFlow::Continue(()));
            }
            // Each transaction stays within one partition, so that it takes no locks.
            let map = self.map().await?;
            let mut keys: Vec<_> = keys.into_iter().map(|key| (map.group_of(slot_of(&key)), key)).collect();
            keys.sort_by_key(|(group, _)| *group);
            let partitions = keys.chunk_by(|a, b| a.0 == b.0);
            let batches = partitions.flat_map(|partition| partition.chunks(DELETE_BATCH));
            let txns: Vec<Txn> =
                batches.map(|batch| batch.iter().map(|(_, key)| Op::delete(key)).collect()).collect();
            for txn in txns {
                let results = self.txn(txn).await?.results;
                let existed = |result: &&OpResult| matches!(result, OpResult::Done { previous: Some(_) });
                *deleted += results.iter().filter(existed).count() as u64;
                if progress(*deleted).is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
        }
    }
}
