//! Applies the decisions of pub/sub and tracking to a connection.

use bytes::Bytes;
use haystack_commands::limits::SUBSCRIBER_BYTES_MAX;
use haystack_commands::protocol::Reply;
use haystack_commands::table::{Command, Kind, PubSub};

use crate::connections::connection::{Awaited, Connection};
use crate::connections::pubsub::{check_pubsub, inspect_pubsub, push};
use crate::connections::shared::Shared;
use crate::connections::statistics::Stats;
use crate::connections::tracking::Notice;
use crate::connections::work::Form;
use crate::execution::backend::{Backend, Failure};
use crate::execution::tracking::Invalidation;

impl Connection {
    /// Ends the wait at a gate.
    pub(crate) fn handle_gate(&mut self, shared: &mut Shared, may_run: bool) {
        let Some(Awaited::Gate(request)) = self.awaited.take() else { return };
        if may_run {
            self.input.held = Some(request);
            self.subscriber.open_gate();
        } else {
            let failure = Failure::timeout(
                "the partition that carries pub/sub did not answer; see `haystackctl status`",
            );
            self.fail(shared, &Form::Lookup(request, Vec::new()), &failure);
        }
    }

    /// Does what the end of a command, or of the connection, means for its subscriptions.
    #[inline]
    pub(crate) fn tend_subscriber(&mut self, shared: &mut Shared) {
        if !self.subscriber.is_active() {
            return;
        }
        if self.life.is_serving()
            && !self.awaited.as_ref().is_some_and(Awaited::is_work)
            && let Err(error) = self.subscriber.end_command(&mut self.output)
        {
            self.close(Some(error));
        }
        if !self.life.is_serving() {
            shared.stats.own.subscribers -= u64::from(self.subscriber.is_subscribed());
            self.subscriber.depart(&mut shared.pubsub, &shared.backend.audience, self.id);
        }
    }

    pub(super) fn pubsub(
        &mut self,
        shared: &mut Shared,
        command: &Command,
        words: &[Bytes],
    ) -> Result<Reply, Reply> {
        check_pubsub(&self.session, command, words)?;
        let Shared { pubsub, backend: Backend { audience, .. }, memory, stats, .. } = shared;
        if command.kind == Kind::PubSub(PubSub::Inspect) {
            return inspect_pubsub(&self.session, audience, words);
        }
        let others = stats.own.subscribers - u64::from(self.subscriber.is_subscribed());
        let bytes_max = memory.subscription_bytes_max();
        let mut pushes =
            self.subscriber.change(pubsub, audience, &self.session, command, words, bytes_max)?;
        stats.own.subscribers = others + u64::from(self.subscriber.is_subscribed());
        // Confirmations are pushes, which `CLIENT REPLY` does not silence.
        if self.session.muted_replies > 0 {
            self.output.buffer().append(&mut pushes);
        }
        Ok(Reply::Encoded(pushes.into()))
    }

    /// Queues a message, and returns false if the client has too many unread bytes for that.
    pub(crate) fn push(&mut self, frame: &Bytes, is_shared: bool) -> bool {
        let is_working = self.awaited.as_ref().is_some_and(Awaited::is_work);
        self.subscriber.push(&mut self.output, self.session.protocol, frame, is_shared, is_working)
    }

    pub(crate) fn invalidate(&mut self, shared: &mut Shared, invalidation: Invalidation) {
        let Shared { clients, pool, stats, .. } = shared;
        let Some(notice) = self.cache.invalidate(clients, &pool.memory, &self.session, invalidation) else {
            return;
        };
        if let Notice::RedirectBroken(_) = notice {
            self.publish_profile();
        }
        self.push_notice(&mut stats.own, notice);
    }

    /// A client that falls too far behind loses its connection, which makes it drop its cache.
    pub(super) fn push_notice(&mut self, stats: &mut Stats, notice: Notice) {
        if self.life.is_serving()
            && let Some(notice) = notice.words(self.session.protocol, self.subscriber.is_subscribed())
        {
            push(self.output.buffer(), self.session.protocol, &Reply::Array(notice));
            if self.output.len() - self.output.shared_bytes() > SUBSCRIBER_BYTES_MAX {
                self.evict(stats);
            }
        }
    }
}
