//! Tracks a connection's commands, and sends it invalidations (docs/internals/redis.md#client-side-caching).

use super::awaited::{Form, Work};
use super::connection::Connection;
use super::interrupts::Action;
use super::session::Session;
use super::shared::Shared;
use super::subscriptions::push;
use super::tracked::{Mode, TrackedUnit};
use crate::commands::pubsub::INVALIDATIONS;
use crate::execution::tracking::Invalidation;
use crate::execution::unit::{Step, Unit};
use crate::limits::SUBSCRIBER_BYTES_MAX;
use crate::protocol::reply::{Protocol, Reply};

impl Session {
    /// Whether a step may share a unit with the first one of its run. Reads and writes stay apart, since a read behind a
    /// write would be invalidated by it.
    pub(super) fn may_track_together(&self, first: &Step, step: &Step) -> bool {
        self.tracked
            .as_ref()
            .is_none_or(|it| !it.is_marked && (!it.covers_reads() || first.writes() == step.writes()))
    }
}

impl Connection {
    /// Returns whether work must wait for the trackers.
    #[cold]
    pub(super) fn waits_for_trackers(&self, shared: &mut Shared, work: &Work) -> bool {
        let mut keys = Vec::new();
        if let (Some(tracked), Work::Unit(unit, _)) = (&self.session.tracked, work) {
            let writes = unit.steps.iter().filter(|step| tracked.ignores_own && step.writes());
            writes.for_each(|step| step.for_each_key(|key, _| keys.push(key)));
        }
        shared.tracking.delay_write(shared.now, self.started, self.id, &keys)
    }

    /// Prepares a unit of a connection with tracking.
    #[cold]
    pub(super) fn track_unit(&mut self, shared: &mut Shared, unit: &mut Unit, form: &Form) {
        let (Some(tracked), Form::Single | Form::Run(_) | Form::Exec(_)) = (&self.session.tracked, form)
        else {
            return;
        };
        // The steps of a large request are not parsed yet.
        let is_large = unit.bulk().is_some();
        let has_reads = tracked.covers_reads() && (is_large || unit.steps.iter().any(Step::may_be_cached));
        let is_unheard = tracked.ignores_own && (is_large || unit.writes());
        if is_unheard {
            // The commit's position then identifies the changes of this connection alone.
            unit.batch_max = 1;
        }
        // A change is recognized as the client's own only after its commit. And in broadcasting mode, an invalidation
        // that overtook the reply to a read would leave the old value in the cache.
        if is_unheard || tracked.mode == Mode::Broadcast {
            shared.tracking.postpone(self.id);
        }
        let mut overwritten = Vec::new();
        for step in unit.steps.iter().filter(|step| !tracked.ignores_own && !step.may_be_cached()) {
            step.for_each_key(|key, _| {
                overwritten.extend(shared.tracking.is_held(self.id, key).then(|| key.clone()))
            });
        }
        let footprint = (has_reads || is_unheard).then(|| unit.leave_footprint(has_reads));
        self.tracked_unit = Some(Box::new(TrackedUnit { footprint, is_unheard, overwritten }));
    }

    /// Follows the replies of a tracked unit.
    #[cold]
    pub(super) fn end_tracked_unit(&mut self, shared: &mut Shared, unit: &TrackedUnit, has_succeeded: bool) {
        // The leader's report could arrive after the client has looked into its cache again.
        for key in unit.overwritten.iter().filter(|_| has_succeeded) {
            if let Some(name) = shared.tracking.release(self.id, key) {
                self.invalidate(shared, Invalidation::Keys(vec![name]));
            }
        }
        let footprint = unit.footprint.as_ref().filter(|_| has_succeeded);
        let mut footprint = footprint.map(|it| std::mem::take(&mut *it.write())).unwrap_or_default();
        footprint.commit.take_if(|_| !unit.is_unheard);
        for invalidation in shared.tracking.end_unit(&shared.backend, self.id, footprint) {
            self.invalidate(shared, invalidation);
        }
    }

    /// Sends an invalidation to the connection's client, or to the target of its `REDIRECT`.
    pub(super) fn invalidate(&mut self, shared: &mut Shared, mut invalidation: Invalidation) {
        let (Some(tracked), Some(user)) = (&mut self.session.tracked, &self.session.user) else { return };
        if let Invalidation::Keys(names) = &mut invalidation {
            names.retain(|name| {
                user.rights.read && user.prefixes.iter().any(|prefix| name.starts_with(prefix))
            });
            match (names.is_empty(), tracked.mode) {
                (true, Mode::Broadcast) => return,
                // The user has lost its right to a key that it has read.
                (true, _) => invalidation = Invalidation::All,
                (false, _) => {}
            }
        }
        let Some(target) = &tracked.redirect else {
            return self.push_invalidation(shared, invalidation, false);
        };
        if shared.pool.clients.read().contains_key(&target.id) {
            let action =
                target.backlog.admit(invalidation).map(|it| Action::Invalidate(it, user.name.clone()));
            let interrupt = action.and_then(|action| target.inbox.write().push(action));
            return shared.interrupts.extend(interrupt);
        }
        tracked.is_redirect_broken = true;
        let notice = vec![Reply::bulk("tracking-redir-broken"), Reply::Integer(target.number.cast_signed())];
        self.session.publish_profile();
        if self.session.protocol == Protocol::V3 {
            self.push_notice(shared, notice);
        }
    }

    /// Sends an invalidation that another connection of this user has redirected here.
    pub(super) fn handle_redirected(&mut self, shared: &mut Shared, invalidation: Invalidation, user: &str) {
        self.session.client.backlog.remove(&invalidation);
        if self.session.user.as_ref().is_some_and(|own| own.name == user) {
            self.push_invalidation(shared, invalidation, true);
        }
    }

    fn push_invalidation(&mut self, shared: &mut Shared, invalidation: Invalidation, is_redirected: bool) {
        let keys = match invalidation {
            Invalidation::Keys(names) => Reply::strings(names),
            Invalidation::All => Reply::Nil,
        };
        if self.session.protocol == Protocol::V3 {
            self.push_notice(shared, vec![Reply::bulk("invalidate"), keys]);
        } else if is_redirected && self.session.is_in_subscriber_mode() {
            self.push_notice(shared, vec![Reply::bulk("message"), Reply::bulk(INVALIDATIONS), keys]);
        }
    }

    /// A client that falls too far behind loses its connection, which makes it drop its cache.
    fn push_notice(&mut self, shared: &mut Shared, notice: Vec<Reply>) {
        if self.life.is_serving() {
            push(self.output.buffer(), self.session.protocol, &Reply::Array(notice));
            if self.output.len() - self.output.shared_bytes() > SUBSCRIBER_BYTES_MAX {
                self.evict(shared);
            }
        }
    }
}
