//! Moves a connection to the thread that has the daemon's blocked clients, and back (docs/internals/redis.md#threads).

use std::sync::Arc;

use haystack_instrument::{mutate, mutated};

use crate::connections::alarms::Alarm;
use crate::connections::connection::{Awaited, Connection};
use crate::connections::shared::Shared;
use crate::connections::work::{ADMITTED, Work};
use crate::execution::threads::BLOCKING_THREAD;

/// A connection returns to its own thread after this many units that could have run there.
const UNITS_AWAY_MAX: u32 = 256;

/// Whether work blocks, or may wake a blocked client.
fn involves_blocked_clients(shared: &Shared, work: &Work) -> bool {
    match work {
        Work::Blocking(_) => {
            mutate!(shared.backend, BlockedClientStays => return false);
            true
        }
        Work::Unit(unit, _) if unit.writes() && !mutated!(shared.backend, PusherStays) => {
            let mut is_awaited = false;
            unit.for_each_key(|key, _| is_awaited = is_awaited || shared.pool.awaited_keys.may_contain(key));
            is_awaited
        }
        _ => false,
    }
}

impl Connection {
    /// Returns work that is about to begin, unless the connection takes it to another thread.
    #[inline]
    pub(super) fn unless_moving(&mut self, shared: &mut Shared, work: Work) -> Option<Work> {
        if shared.pool.gateways == 1 {
            return Some(work);
        }
        let needs_blocking_thread = involves_blocked_clients(shared, &work);
        self.units_away = if needs_blocking_thread { 0 } else { self.units_away.saturating_add(1) };
        let thread = match self.units_away {
            0 => BLOCKING_THREAD,
            UNITS_AWAY_MAX.. => self.session.client.gateway,
            _ => shared.index,
        };
        if thread == shared.index || !self.may_move(shared) {
            return Some(work);
        }
        shared.departures.push_back((self.id, thread));
        self.awaited = Some(Awaited::Move(Box::new(work)));
        None
    }

    /// Whether the gateway holds nothing for the connection that it could not pass on.
    fn may_move(&self, shared: &Shared) -> bool {
        !self.subscriber.is_active()
            && !self.cache.is_on()
            && self.intake.is_none()
            && self.deliveries.is_empty()
            && self.output.reserved_bytes() == 0
            && self.socket_bytes == 0
            && self.life.is_serving()
            && shared.failover.stop_at().is_none()
    }

    /// Continues on another thread.
    pub(crate) fn arrive(&mut self, shared: &mut Shared) {
        self.running.move_to(Arc::clone(&shared.pool.commands[shared.index]));
        self.is_runnable = false;
        self.output.flush_at = None;
        shared.alarms.extend(self.session.failed_exec.map(|failed| (failed.until, self.id, Alarm::Reaction)));
        self.handle_inbox(shared.index, &mut shared.stats.own);
        // The users may have changed while neither thread had the connection.
        self.renew_user(shared);
        if let Some(Awaited::Move(work)) = self.awaited.take() {
            self.begin(shared, *work, ADMITTED);
        }
    }
}
