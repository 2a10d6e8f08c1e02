//! Tracks a connection's commands, and sends it invalidations (docs/internals/redis.md#client-side-caching).

mod commands;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use haystack_commands::locked::Locked;
use haystack_commands::protocol::{Protocol, Reply, size_of_words};
use haystack_commands::pubsub::INVALIDATIONS;
use haystack_memory::Budget;
use haystack_wire::database::Database;

use super::clients::{Action, Client, Clients};
use super::session::Session;
use super::work::{Form, Work};
use crate::execution::backend::{Backend, ConnectionId};
use crate::execution::footprint::Footprint;
use crate::execution::tracking::{Invalidation, Tracking};
use crate::execution::unit::{Step, Unit};

/// The state of client-side caching in one connection. [`Tracking`] has the keys of the whole gateway.
#[derive(Debug, Default)]
pub(super) struct ClientCache {
    /// `None` while tracking is off.
    settings: Option<Box<Settings>>,
    unit: Option<Box<TrackedUnit>>,
}

/// Which keys are tracked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// Those that the connection reads.
    Reads,
    /// Only those of a command that follows `CLIENT CACHING`.
    OptIn,
    /// All but those.
    OptOut,
    /// Those with the connection's prefixes, whether it reads them or not.
    Broadcast,
}

/// The settings of a connection with tracking.
#[derive(Debug)]
struct Settings {
    mode: Mode,
    /// `NOLOOP`.
    ignores_own: bool,
    redirect: Option<Arc<Client>>,
    is_redirect_broken: bool,
    prefixes: BTreeSet<Bytes>,
    /// Whether `CLIENT CACHING` applies to the running command, and to the next one.
    is_marked: bool,
    is_next_marked: bool,
}

impl Settings {
    /// Whether the keys that the running command reads are tracked.
    fn covers_reads(&self) -> bool {
        self.mode == Mode::Reads || self.mode == if self.is_marked { Mode::OptIn } else { Mode::OptOut }
    }
}

/// What the end of the running unit means for tracking.
#[derive(Debug)]
struct TrackedUnit {
    footprint: Option<Locked<Footprint>>,
    /// Whether it may write, and the client must not hear of that.
    is_unheard: bool,
    /// The keys that the connection has cached, and now writes.
    overwritten: Vec<Bytes>,
}

/// What a client is told about its cache.
pub(super) enum Notice {
    Own(Invalidation),
    /// An invalidation for another connection of the same user.
    Redirected(Invalidation),
    /// The target of `REDIRECT`, which had this ID, has closed.
    RedirectBroken(u64),
}

impl Notice {
    /// The words of the push, if the client can receive it.
    pub(super) fn words(self, protocol: Protocol, is_subscribed: bool) -> Option<Vec<Reply>> {
        let keys = |it| if let Invalidation::Keys(names) = it { Reply::strings(names) } else { Reply::Nil };
        Some(match self {
            Self::Redirected(it) if protocol == Protocol::V2 && is_subscribed => {
                vec![Reply::bulk("message"), Reply::bulk(INVALIDATIONS), keys(it)]
            }
            _ if protocol == Protocol::V2 => return None,
            Self::Own(it) | Self::Redirected(it) => vec![Reply::bulk("invalidate"), keys(it)],
            Self::RedirectBroken(id) => vec![Reply::bulk("tracking-redir-broken"), Reply::count(id)],
        })
    }
}

impl ClientCache {
    pub(super) const fn is_on(&self) -> bool {
        self.settings.is_some()
    }

    /// Notes that a command other than `CLIENT` begins, outside a transaction.
    pub(super) fn begin_command(&mut self) {
        self.settings.iter_mut().for_each(|it| it.is_marked = std::mem::take(&mut it.is_next_marked));
    }

    /// The letters of `CLIENT LIST`.
    pub(super) fn flags(&self) -> impl Iterator<Item = char> {
        let of =
            |it: &Settings| [('t', true), ('R', it.is_redirect_broken), ('B', it.mode == Mode::Broadcast)];
        self.settings.as_deref().into_iter().flat_map(of).filter_map(|(flag, is_set)| is_set.then_some(flag))
    }

    /// Whether a step may share a unit with the first one of its run. Reads and writes stay apart, since a read behind a
    /// write would be invalidated by it.
    pub(super) fn may_track_together(&self, first: &Step, step: &Step) -> bool {
        self.settings
            .as_ref()
            .is_none_or(|it| !it.is_marked && (!it.covers_reads() || first.writes() == step.writes()))
    }

    /// The keys that the leaders must track before this work writes them, so that `NOLOOP` can recognize the write.
    #[cold]
    pub(super) fn unheard_keys<'w>(&self, work: &'w Work) -> Vec<&'w Bytes> {
        let mut keys = Vec::new();
        if let (Some(settings), Work::Unit(unit, _)) = (&self.settings, work) {
            let writes = unit.steps.iter().filter(|step| settings.ignores_own && step.writes());
            writes.for_each(|step| step.for_each_key(|key, _| keys.push(key)));
        }
        keys
    }

    /// Prepares a unit of a connection with tracking.
    #[cold]
    pub(super) fn begin_unit(&mut self, tracking: &mut Tracking, unit: &mut Unit, form: &Form) {
        let (Some(settings), Form::Single | Form::Run(_) | Form::Exec(_)) = (&self.settings, form) else {
            return;
        };
        // The steps of a large request are not parsed yet.
        let is_large = unit.bulk().is_some();
        let has_reads = settings.covers_reads() && (is_large || unit.steps.iter().any(Step::may_be_cached));
        let is_unheard = settings.ignores_own && (is_large || unit.writes());
        if is_unheard {
            // The commit's position then identifies the changes of this connection alone.
            unit.batch_max = 1;
        }
        // A change is recognized as the client's own only after its commit. And in broadcasting mode, an invalidation
        // that overtook the reply to a read would leave the old value in the cache.
        if is_unheard || settings.mode == Mode::Broadcast {
            tracking.postpone(unit.owner);
        }
        let mut overwritten = Vec::new();
        for step in unit.steps.iter().filter(|step| !settings.ignores_own && !step.may_be_cached()) {
            step.for_each_key(|key, _| {
                overwritten.extend(tracking.is_held(unit.owner, key).then(|| key.clone()))
            });
        }
        let footprint = (has_reads || is_unheard).then(|| unit.leave_footprint(has_reads));
        self.unit = Some(Box::new(TrackedUnit { footprint, is_unheard, overwritten }));
    }

    /// Returns the invalidations that follow the replies of a unit, if it was tracked.
    #[inline]
    pub(super) fn end_unit(
        &mut self,
        tracking: &mut Tracking,
        backend: &Backend,
        id: ConnectionId,
        has_succeeded: bool,
    ) -> Option<Vec<Invalidation>> {
        let unit = self.unit.take()?;
        // The leader's report could arrive after the client has looked into its cache again.
        let keys =
            unit.overwritten.iter().filter(|_| has_succeeded).filter_map(|key| tracking.release(id, key));
        let mut invalidations: Vec<_> = keys.map(|key| Invalidation::Keys(vec![key])).collect();
        let footprint = unit.footprint.as_ref().filter(|_| has_succeeded);
        let mut footprint = footprint.map(|it| std::mem::take(&mut *it.write())).unwrap_or_default();
        footprint.commit.take_if(|_| !unit.is_unheard);
        invalidations.extend(tracking.end_unit(backend, id, footprint));
        Some(invalidations)
    }

    /// Returns the notice for the connection's client, or sends the invalidation to the target of its `REDIRECT`.
    pub(super) fn invalidate(
        &mut self,
        clients: &mut Clients,
        memory: &Budget,
        session: &Session,
        mut invalidation: Invalidation,
    ) -> Option<Notice> {
        let (Some(settings), Some(user)) = (&mut self.settings, &session.user) else { return None };
        if let Invalidation::Keys(names) = &mut invalidation {
            let is_shown = |key: &&Bytes| user.rights.read && user.check(key).is_ok();
            *names = names.iter().filter(is_shown).map(|key| key.slice_ref(Database::split(key).1)).collect();
            if settings.mode == Mode::Broadcast {
                // A name may have changed in several databases.
                names.sort_unstable();
                names.dedup();
            }
            match (names.is_empty(), settings.mode) {
                (true, Mode::Broadcast) => return None,
                // The user has lost its right to a key that it has read.
                (true, _) => invalidation = Invalidation::All,
                (false, _) => {}
            }
        }
        let Some(target) = &settings.redirect else { return Some(Notice::Own(invalidation)) };
        if clients.get(target.number).is_some() {
            let invalidation = target.backlog.admit(invalidation)?;
            let bytes = if let Invalidation::Keys(names) = &invalidation { size_of_words(names) } else { 0 };
            let action = Action::Invalidate(invalidation, user.name.clone(), Action::cover(memory, bytes));
            clients.interrupts.extend(target.inbox.write().push(action));
            return None;
        }
        settings.is_redirect_broken = true;
        Some(Notice::RedirectBroken(target.number))
    }
}
