//! Queues outgoing messages, subject to flow control.
//!
//! A client link queues up to 64 fair-loss messages, and a link between daemons up to 320. A full queue drops its oldest
//! message.

use bytes::Bytes;
use haystack_base::codec::Encode;
use haystack_base::time::Instant;

use super::body::Body;
use super::config::DATAGRAM_MAX_BYTES;
use super::path::Path;
use super::session::Link;
use super::{Endpoint, LinkId, SendError};
use crate::frame::Class;
use crate::keys::Role;

impl Endpoint {
    /// Queues a message for reliable delivery. It is never dropped while the link exists.
    ///
    /// # Errors
    /// If the message is refused. Nothing is queued.
    pub fn send(
        &mut self,
        _now: Instant,
        link: LinkId,
        class: Class,
        message: Bytes,
    ) -> Result<(), SendError> {
        self.accept(link, class, message.len(), |link| link.send[class.index()].push(message))
    }

    /// Like [`Endpoint::send`], for a message whose long strings are [shared](Encode::encode_shared) instead of copied.
    ///
    /// # Errors
    /// If the message is refused. Nothing is queued.
    pub fn send_long(&mut self, link: LinkId, class: Class, message: &impl Encode) -> Result<(), SendError> {
        let len = message.encoded_len();
        self.accept(link, class, len, |link| link.send[class.index()].push_body(Body::long(message, len)))
    }

    /// Like [`Endpoint::send`] on [`Class::Client`], but encodes directly into the send queue. The message joins unsent
    /// ones in a [batch](crate::batch) . It is never delayed to fill a batch.
    ///
    /// # Errors
    /// If the message is refused. Nothing is queued.
    pub fn send_batched(&mut self, link: LinkId, message: &impl Encode) -> Result<(), SendError> {
        self.send_batched_to_peer(link, Class::Client, message)
    }

    /// Like [`Self::send_batched`], but sends to a peer. Batching preserves the FIFO order.
    ///
    /// # Errors
    /// If the message is refused. Nothing is queued.
    pub fn send_batched_to_peer(
        &mut self,
        link: LinkId,
        class: Class,
        message: &impl Encode,
    ) -> Result<(), SendError> {
        let len = message.encoded_len();
        self.accept(link, class, len, |link| {
            let room = link.path.as_deref().map_or(0, Path::batch_room);
            link.send[class.index()].push_batched(message, len, room);
        })
    }

    /// Calls `push` to queue a message of `len` bytes, if there is room.
    fn accept(
        &mut self,
        id: LinkId,
        class: Class,
        len: usize,
        push: impl FnOnce(&mut Link),
    ) -> Result<(), SendError> {
        let at = class.index();
        if len > self.config.limits.classes[at].message_bytes {
            return Err(SendError::TooLong);
        }
        self.table.prefetch(id);
        let link = self.table.get_mut(id).ok_or(SendError::Gone)?;
        if !link.classes().contains(&at) {
            return Err(SendError::TooLong);
        }
        // Client links have a single class, so this is the link's total.
        let owes = link.role != Role::Peer;
        let before = link.send[at].unacknowledged();
        let free = self.config.limits.unacknowledged_bytes - self.owed;
        if owes && len > 0 && before + len > free / 2 || !link.send[at].admits(len) {
            self.stats.would_block += 1;
            return Err(SendError::WouldBlock);
        }
        let messages = link.send[at].taken();
        push(link);
        if owes {
            self.owed += link.send[at].unacknowledged() - before;
        }
        self.stats.messages_out += link.send[at].taken() - messages;
        if !core::mem::replace(&mut link.queued, true) {
            self.ready.push(id, link.of_client);
        }
        Ok(())
    }

    /// Queues a fair-loss message, which is never retransmitted. A full queue drops its oldest message.
    ///
    /// # Errors
    /// If the link has ended, or the message is over [`DATAGRAM_MAX_BYTES`].
    pub fn send_datagram(&mut self, _now: Instant, link: LinkId, message: Bytes) -> Result<(), SendError> {
        if message.len() > DATAGRAM_MAX_BYTES {
            return Err(SendError::TooLong);
        }
        let most = self.config.limits.datagrams;
        let found = self.link_mut(link).ok_or(SendError::Gone)?;
        if found.path.is_none() {
            self.stats.fair_loss_dropped += 1;
            return Ok(());
        }
        found.datagrams.push_back(message);
        let full = found.datagrams.len() > most;
        if full {
            found.datagrams.pop_front();
        }
        self.stats.fair_loss_dropped += u64::from(full);
        self.stats.fair_loss_out += 1;
        self.enqueue(link);
        Ok(())
    }

    /// Like [`Self::send_datagram`], in a datagram of its own that has the size which every path must carry. Its arrival
    /// shows that this path does. It bypasses congestion control, so send it rarely. It replaces one that still waits.
    ///
    /// # Errors
    /// If the link has ended, or the message is over [`DATAGRAM_MAX_BYTES`].
    pub fn send_padded(&mut self, link: LinkId, message: Bytes) -> Result<(), SendError> {
        if message.len() > DATAGRAM_MAX_BYTES {
            return Err(SendError::TooLong);
        }
        let found = self.link_mut(link).ok_or(SendError::Gone)?;
        if found.path.is_some() {
            if std::mem::replace(&mut found.pads_first, true) {
                found.datagrams.pop_front();
            }
            found.datagrams.push_front(message);
        }
        self.stats.fair_loss_out += 1;
        self.enqueue(link);
        Ok(())
    }

    /// Free bytes in the send window of a class.
    pub fn capacity(&self, link: LinkId, class: Class) -> usize {
        self.link(link).map_or(0, |link| link.send[class.index()].capacity())
    }
}
