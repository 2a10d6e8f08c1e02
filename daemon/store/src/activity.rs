//! The leader's detection of idle sessions.

use haystack_wire::ids::SessionId;
use haystack_wire::time::{Duration, Instant};

#[cfg(doc)]
use haystack_wire::message::client::EXPIRE_LIMIT;

use crate::machine::Store;
use crate::sessions::BySession;

/// When each session was last used. This is volatile leader state. A new leader must start empty, because it has not
/// seen the activity under other leaders. Each session then gets a full idle period from when it is first scanned.
///
/// The leader records the session of every admitted command and every newly opened session. It proposes expiry for idle
/// ones, which takes effect only when that entry is applied.
#[derive(Debug)]
pub struct Activity {
    idle: Duration,
    last: BySession<Instant>,
    /// The last recorded use. Saves a map update for the other writes of a batch.
    latest: Option<(SessionId, Instant)>,
    /// The cursor of the current scan.
    swept: Option<SessionId>,
}

impl Activity {
    /// Creates a tracker in which sessions become idle after `idle` without use.
    pub fn new(idle: Duration) -> Self {
        Self { idle, last: BySession::default(), latest: None, swept: None }
    }

    /// Records a use of a session. Records of unknown sessions stay at least until the current scan ends.
    pub fn note(&mut self, now: Instant, session: SessionId) {
        if self.latest.replace((session, now)) != Some((session, now)) {
            self.last.insert(session, now);
        }
    }

    /// Scans up to `budget` sessions round-robin, returns the idle ones and stops tracking them. At most
    /// [`EXPIRE_LIMIT`] fit in one command. A session that then fails to expire is returned again one idle period
    /// later. With one call per second and a budget of 1% of the sessions, a full scan takes 100 s.
    pub fn idle(&mut self, now: Instant, store: &Store, budget: usize) -> Vec<SessionId> {
        let mut idle = Vec::new();
        let mut seen = 0;
        self.latest = None;
        for id in store.sessions.iter(self.swept).map(|(id, _)| id).take(budget) {
            seen += 1;
            self.swept = Some(id);
            let last = *self.last.entry(id).or_insert(now);
            if now.saturating_since(last) > self.idle {
                self.last.remove(&id);
                idle.push(id);
            }
        }
        if seen < budget {
            self.swept = None;
            // Drop the records of sessions that were closed or expired meanwhile.
            if self.last.len() as u64 > 2 * store.sessions() + 1024 {
                self.last.retain(|id, _| store.sessions.get(*id).is_some());
            }
        }
        idle
    }

    #[cfg(test)]
    pub(super) fn noted(&self) -> usize {
        self.last.len()
    }
}
