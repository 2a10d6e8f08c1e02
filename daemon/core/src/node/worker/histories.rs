//! Chooses the ID of the new history that a restore or a forced recovery starts.
//!
//! A restored cluster knows nothing of what happened after its backup, so a counter cannot put its history above that of an
//! earlier restore. A partition's new history is therefore *timed*. Its number is also its first log
//! index: 2^52, plus 4,096 for each millisecond since 2024 by the leader's wall clock.
//!
//! If the clock has not passed the highest index that the node knows of, the history begins far above that index. A slow
//! clock can therefore repeat indexes only if it points between the highest known index and the highest lost one. That span
//! is a quarter of a second per million lost entries.

use haystack_wire::Instant;
use haystack_wire::history::{RANDOM_BITS, position_at};
use haystack_wire::ids::GroupId;
use haystack_wire::message::view::ViewStart;
use slog::warn;

use super::Worker;
use crate::directory::history;
use crate::group::recover::{alone_after, alone_in};

impl Worker {
    /// The view that follows `old` in a new history, with this node as the only voter. A partition's history ID is based
    /// on the wall clock.
    pub(super) fn view_after_loss(&mut self, now: Instant, old: ViewStart) -> ViewStart {
        // The directory issues no key versions, so its history ID need not be based on the clock.
        let is_timed = old.group != GroupId::DIRECTORY;
        let Some(unix_ms) = self.wall_clock.unix_ms(now).filter(|_| is_timed) else {
            return alone_after(old, self.me, &mut self.rng);
        };
        let reached = self.group(old.group).map_or(old.start, |group| group.broadcast().len().max(old.start));
        let history = history::next_timed(old.history, reached.0, unix_ms, &mut self.rng);
        if history.0 >> RANDOM_BITS > position_at(unix_ms) >> RANDOM_BITS {
            warn!(self.log, "fencing tokens are ahead of this host's clock; check the clock, and pass --tokens-above when \
                restoring an earlier backup"; "group" => old.group.0, "first_token" => history.0);
        }
        alone_in(history, old, self.me, &mut self.rng)
    }
}
