//! `HAYSTACK.CHANGES`, from its arguments to its reply (docs/reference/redis.md#watching-a-prefix).
//!
//! The cursor is a [`Bookmark`], so a gateway keeps nothing for a client between two calls.

mod syntax;

use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::{Bookmark, Tag, Update};
use haystack_commands::context::Context;
use haystack_commands::locked::Locked;
use haystack_commands::protocol::Reply;
use haystack_wire::Instant;
use haystack_wire::message::data::Pattern;
use haystack_wire::time::earliest;

use self::syntax::{Arguments, Block};
use super::alarms::{Alarm, Alarms};
use super::blocking::BlockedClients;
use super::clients::{Acknowledgement, Outcome};
use super::failover::Failover;
use super::memory::Memory;
use super::session::Session;
use crate::execution::backend::{self, Backend, Failure};
use crate::execution::changes::{CatchUp, Claim, Ending, Places, PrefixWatches, charged_bytes};

/// How often a waiting call asks the leaders itself, while the shared watch cannot serve it.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The memory for each range of a cursor, while its call waits and while it catches up.
const WAITING_RANGE_BYTES: usize = 64;
const RUNNING_RANGE_BYTES: usize = 384;
/// A cursor may have this many ranges beyond two for each partition, since the gateway's map may lack the latest splits.
const SPARE_RANGES: usize = 64;

/// What the steps of a call use.
pub(super) struct Needs<'a> {
    pub(super) backend: &'a mut Backend,
    pub(super) watches: &'a mut PrefixWatches,
    pub(super) places: &'a Locked<Places>,
    pub(super) blocking: &'a mut BlockedClients,
    pub(super) alarms: &'a mut Alarms,
    pub(super) memory: &'a Memory,
    pub(super) session: &'a Session,
    pub(super) gateways: usize,
    /// The time limit for catching up, if that begins now.
    pub(super) deadline: Instant,
}

/// What the client gets.
pub(super) enum End {
    Reply(Reply),
    Failed(Failure),
    Closed,
}

/// A call that has not been answered.
#[derive(Debug)]
pub(crate) struct Call {
    arguments: Arguments,
    /// `None` while the call waits.
    catch_up: Option<CatchUp>,
    /// `None` until the call begins.
    claim: Option<Claim>,
    has_joined: bool,
    /// The bytes of the reply's values for which the shared watch has reserved the memory.
    pub(super) charged_bytes: usize,
    timer: Option<Instant>,
    /// The reply that `CLIENT UNBLOCK` has chosen, and its acknowledgement.
    unblocked: Option<(Reply, Acknowledgement)>,
}

impl Call {
    pub(super) fn new(
        now: Instant,
        session: &Session,
        context: Context,
        words: &[Bytes],
    ) -> Result<Self, Reply> {
        let arguments = Arguments::parse(now, session.user()?, context, words)?;
        Ok(Self {
            arguments,
            catch_up: None,
            claim: None,
            has_joined: false,
            charged_bytes: 0,
            timer: None,
            unblocked: None,
        })
    }

    /// The call's memory while it catches up, or else while it waits.
    pub(super) fn bytes(&self, is_running: bool) -> usize {
        let Arguments { prefix, bookmark, cursor_bytes, .. } = &self.arguments;
        let range_bytes = if is_running { RUNNING_RANGE_BYTES } else { WAITING_RANGE_BYTES };
        let ranges = bookmark.as_ref().map_or(0, Bookmark::ranges) * range_bytes;
        size_of::<Self>()
            + prefix.len()
            + cursor_bytes
            + ranges
            + self.catch_up.as_ref().map_or(0, |it| it.bytes)
    }

    pub(super) const fn is_running(&self) -> bool {
        self.catch_up.is_some()
    }

    /// Whether the requests with this number are the call's own.
    pub(super) fn owns(&self, number: u64) -> bool {
        self.catch_up.as_ref().is_some_and(|it| it.owner.1 == number)
    }

    pub(super) fn unblock(&mut self, reply: Reply, ack: Acknowledgement) {
        self.unblocked = Some((reply, ack));
    }

    /// Admits the call, and runs it until it waits or ends.
    pub(super) fn begin(&mut self, needs: &mut Needs) -> Option<End> {
        let Some(map) = needs.backend.client.map() else { return Some(End::Failed(Failure::no_map())) };
        // The work of a call grows with the square of its ranges. So many are forged, or from before a restore.
        let ranges = self.arguments.bookmark.as_ref().map_or(0, Bookmark::ranges);
        if ranges > 2 * map.partitions.len() + SPARE_RANGES {
            return Some(End::Reply(syntax::reset()));
        }
        let claim = needs.places.write().claim(needs.backend.now, &self.arguments.prefix, map.nodes.len());
        match claim {
            Ok(claim) => self.claim = Some(claim),
            Err(failure) => return Some(End::Failed(failure)),
        }
        self.run(needs, None)
    }

    /// Goes on after an answer, a change or a timer, until the call waits or ends.
    pub(super) fn run(&mut self, needs: &mut Needs, answer: Option<(Tag, backend::Outcome)>) -> Option<End> {
        let now = needs.backend.now;
        let has_asked = self.is_running();
        if let Some(catch_up) = &mut self.catch_up {
            let Some(ending) = catch_up.resume(needs.backend, answer, needs.memory.is_tight()) else {
                let at = catch_up.poll_timeout(now);
                return self.sleep(needs, at);
            };
            self.catch_up = None;
            match ending {
                Ending::Reached(updates, bookmark) => {
                    self.arguments.bookmark = Some(bookmark);
                    if !updates.is_empty() || !self.may_wait() {
                        return Some(self.reply(needs.session, updates));
                    }
                }
                Ending::Lost => return Some(End::Reply(syntax::reset())),
                Ending::Failed(failure) => return Some(End::Failed(failure)),
            }
        }
        match self.read_shared(needs) {
            Err(failure) => Some(End::Failed(failure)),
            Ok(Some(updates)) if !updates.is_empty() => Some(self.reply(needs.session, updates)),
            Ok(Some(_)) => self.wait(needs, None),
            Ok(None) if has_asked => self.wait(needs, Some(now + RETRY_PAUSE)),
            Ok(None) => {
                let Arguments { prefix, bookmark, count, .. } = &self.arguments;
                let start = (Pattern::Prefix(prefix.clone()), bookmark.clone());
                let id = needs.session.client.id;
                self.catch_up = Some(CatchUp::new(needs.backend, id, start, *count, needs.deadline));
                self.run(needs, None)
            }
        }
    }

    fn may_wait(&self) -> bool {
        self.arguments.block != Block::Never
            && self.arguments.bookmark.as_ref().is_some_and(Bookmark::is_synced)
    }

    /// Takes the changes that the shared watch has for a call that may wait. Returns `None` if it cannot tell.
    fn read_shared(&mut self, needs: &mut Needs) -> Result<Option<Vec<Update>>, Failure> {
        let may_wait = self.may_wait();
        let Arguments { prefix, bookmark, count, .. } = &mut self.arguments;
        let Some(bookmark) = bookmark.as_mut().filter(|_| may_wait) else { return Ok(None) };
        if !self.has_joined {
            let client = &needs.session.client;
            let limits = (needs.gateways, needs.memory.blocked_bytes_max());
            needs.watches.join(needs.backend, prefix, client.id, limits)?;
            needs.blocking.add(client);
            self.has_joined = true;
        }
        let Some((events, next)) = needs.watches.read(prefix, bookmark, *count)? else { return Ok(None) };
        *bookmark = next;
        self.charged_bytes = charged_bytes(&events);
        Ok(Some(if events.is_empty() { Vec::new() } else { vec![Update::Changes(events)] }))
    }

    /// Waits for the shared watch, the time of a retry or the call's timeout.
    fn wait(&mut self, needs: &mut Needs, retry_at: Option<Instant>) -> Option<End> {
        match self.arguments.block {
            Block::Until(at) if needs.backend.now < at => self.sleep(needs, earliest([Some(at), retry_at])),
            Block::Forever => self.sleep(needs, retry_at),
            _ if needs.watches.has_contact(&self.arguments.prefix) => {
                Some(self.reply(needs.session, Vec::new()))
            }
            // An empty reply would claim that nothing has changed.
            _ => Some(End::Failed(Failure::timeout("a partition does not answer; see `haystackctl status`"))),
        }
    }

    fn sleep(&mut self, needs: &mut Needs, until: Option<Instant>) -> Option<End> {
        let id = needs.session.client.id;
        if let Some(old) = std::mem::replace(&mut self.timer, until) {
            needs.alarms.remove(&(old, id, Alarm::Changes));
        }
        needs.alarms.extend(until.map(|at| (at, id, Alarm::Changes)));
        None
    }

    /// The reply with these updates, unless the user has lost its rights meanwhile.
    fn reply(&self, session: &Session, updates: Vec<Update>) -> End {
        End::Reply(self.check_rights(session).err().unwrap_or_else(|| self.arguments.reply(updates)))
    }

    fn check_rights(&self, session: &Session) -> Result<(), Reply> {
        self.arguments.check_rights(session.user()?)
    }

    /// Ends a waiting call that must not wait any longer. One that catches up ends soon by itself.
    pub(super) fn review(
        &self,
        session: &Session,
        failover: &Failover,
        has_left: bool,
        is_lone: bool,
    ) -> Option<End> {
        if let Some((reply, ack)) = &self.unblocked {
            ack.report(Outcome::Applied);
            let is_timeout = *reply == Reply::NilArray;
            return Some(if is_timeout {
                self.reply(session, Vec::new())
            } else {
                End::Reply(reply.clone())
            });
        }
        match self.check_rights(session) {
            _ if self.is_running() => None,
            _ if has_left => Some(End::Closed),
            Err(error) => Some(End::Reply(error)),
            Ok(()) if failover.is_withdrawn() => Some(End::Failed(Failure::isolated())),
            Ok(()) if failover.stop_at().is_none() => None,
            // No command has failed: the client only has to wait elsewhere.
            Ok(()) if is_lone => Some(End::Closed),
            Ok(()) => Some(End::Failed(failover.drain_failure())),
        }
    }

    /// Forgets a call that has ended, and returns whether its client has counted as blocked.
    pub(super) fn end(mut self, needs: &mut Needs, kept: &mut Vec<Acknowledgement>) -> bool {
        self.sleep(needs, None);
        if self.claim.is_some() {
            needs.places.write().renew(needs.backend.now, &self.arguments.prefix);
        }
        kept.extend(self.unblocked.map(|(_, ack)| ack));
        if self.has_joined {
            let client = &needs.session.client;
            needs.watches.leave(needs.backend.now, &self.arguments.prefix, client.id);
            needs.blocking.remove(client);
        }
        self.has_joined
    }
}
