//! The wiring of what the links deliver: their own events, maps and replies.

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::batch;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::keys::Role;
use haystack_wire::link::{LinkEvent, LinkId};
use haystack_wire::message::ServerMessage;
use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::client::{Outcome, Reply};
use haystack_wire::message::data::Response;

use super::Client;
use crate::answers::Answered;
use crate::data::{Answer, Request};
use crate::download::{Downloads, Ended, Io};
use crate::key::Key;
use crate::ops::{Op, State, Wrapping};
use crate::probes::is_probe;
use crate::refusals::on_refused;
use crate::routing::ended;
use crate::servers::News;
use crate::step::Step;
use crate::voters::{LARGE_REPLY_BYTES, LARGE_REPLY_PAUSE};
use crate::work::Work;

impl Client {
    pub(super) fn handle_events(&mut self, now: Instant) {
        self.router.invalidate_routes();
        while let Some(event) = self.servers.endpoint.poll_event() {
            match event {
                LinkEvent::Up { link, remote, role: Role::Peer, addr } => {
                    for old in self.servers.add(now, link, remote.node, addr) {
                        self.stats.replaced += 1;
                        self.leave(now, old);
                    }
                    self.servers.drop_detached();
                    self.selection.start(now, self.servers.round_trip(link), &self.ops);
                    self.update_selection(now);
                    self.unpark(now);
                }
                LinkEvent::Up { link, .. } => {
                    self.stats.malformed += 1;
                    self.servers.endpoint.close(now, link);
                }
                LinkEvent::Down { link, .. } => {
                    self.leave(now, link);
                    self.update_selection(now);
                    self.servers.remove(now, link);
                }
                LinkEvent::Deliver { link, message, .. } => self.on_message(now, link, &message),
                LinkEvent::Writable { link, .. } => self.unblock(now, link),
                LinkEvent::Datagram { .. } | LinkEvent::Gossip { .. } => self.stats.malformed += 1,
            }
        }
    }

    fn unblock(&mut self, now: Instant, link: LinkId) {
        let waiting = self.servers.blocked(link).map(core::mem::take);
        self.route_taken(now, waiting.into_iter().flatten());
    }

    fn unpark(&mut self, now: Instant) {
        let waiting = core::mem::take(&mut self.ops.parked);
        self.route_taken(now, waiting);
    }

    pub(super) fn update_selection(&mut self, now: Instant) {
        if self.selection.update(now, &self.servers) {
            self.unpark(now);
        }
    }

    /// Detaches a link, and reroutes its attempts at once, as they are unlikely to be answered.
    fn leave(&mut self, now: Instant, link: LinkId) {
        self.servers.detach(link);
        self.unblock(now, link);
        // The attempts stay open, since the daemon may have appended them before the link failed.
        for key in self.ops.matching(|op| op.link == Some(link) && matches!(op.state, State::Sent(_))) {
            if let Some(op) = self.ops.get_mut(key).filter(|op| op.work.may_repeat()) {
                op.switch_daemon();
                self.stats.retries += 1;
                self.route_again(now, key);
            }
        }
    }

    fn on_message(&mut self, now: Instant, link: LinkId, message: &Bytes) {
        let Some(node) = self.servers.note_heard(link) else { return };
        let read = batch::read(message, |message| {
            match message {
                ServerMessage::Reply(reply) => self.on_reply(now, link, node, reply),
                ServerMessage::Map { map, .. } => {
                    if let Some(news) = self.servers.on_map(
                        now,
                        link,
                        map.take(),
                        self.selection.is_selecting(),
                        &mut self.stats,
                    ) {
                        self.on_news(now, link, news);
                    }
                    self.servers.review_requests();
                    self.update_selection(now);
                }
                ServerMessage::TakesVotes(takes_votes) => self.servers.note_takes_votes(link, *takes_votes),
                ServerMessage::Level(level) => self.servers.note_level(link, *level),
                ServerMessage::Details(details) => self.servers.note_details(link, core::mem::take(details)),
                ServerMessage::Admin { id, reply: AdminReply::Confirm } => {
                    self.confirm_change(now, link, *id)
                }
                ServerMessage::Admin { id, reply } => {
                    self.on_admin_reply(now, *id, Answer::Admin(Box::new(reply.clone())))
                }
                ServerMessage::Config { id, reading } => {
                    self.on_admin_reply(now, *id, Answer::Config(reading.clone()))
                }
                ServerMessage::Actions { id, records } => {
                    self.on_admin_reply(now, *id, Answer::Actions(core::mem::take(records)))
                }
                ServerMessage::Inspected { id, findings } => {
                    self.on_admin_reply(now, *id, Answer::Findings(findings.clone()))
                }
            }
            Ok(())
        });
        self.stats.malformed += u64::from(read.is_err());
    }

    /// Confirms a change, unless its operation has ended. The caller may since have asked for the opposite.
    #[cold]
    fn confirm_change(&mut self, now: Instant, link: LinkId, id: u64) {
        let (key, _) = Key::of_request_id(id);
        match self.ops.get(key).map(|op| &op.work) {
            Some(Work::Request(Request::Admin(..))) => self.servers.confirm_change(now, link, id),
            _ => self.stats.late += 1,
        }
    }

    #[cold]
    fn on_admin_reply(&mut self, now: Instant, id: u64, answer: Answer) {
        let (key, _) = Key::of_request_id(id);
        match self.ops.get(key).map(|op| &op.work) {
            Some(Work::Request(Request::Admin(..))) => self.complete(now, key, Ok(answer)),
            _ => self.stats.late += 1,
        }
    }

    /// Handles a map that makes the daemon on `link` a member of the selected cluster.
    fn on_news(&mut self, now: Instant, link: LinkId, news: News) {
        let is_replaced = matches!(news, News::Replaced(_));
        if is_replaced || matches!(news, News::First(_)) {
            self.selection.restart(now, self.servers.round_trip(link), &self.ops);
        }
        if let News::Newer(map) | News::First(map) | News::Replaced(map) = news {
            let old = self.servers.install(now, map);
            let Some(map) = &self.servers.map else { return };
            // Queued writes are routed again only after all ended sessions are dropped. Otherwise a write could use an
            // old session ID that now belongs to another client.
            let waiting = self.groups.adopt(old.as_ref(), map, &mut self.ops);
            let forked: Vec<_> =
                self.ops.iter().filter_map(|(key, op)| Some((key, ended(map, op)?))).collect();
            for (key, history) in forked {
                if let Some(error) = self.ops.get(key).map(|op| op.forked(history)) {
                    self.complete(now, key, Err(error));
                }
            }
            self.route_taken(now, waiting);
            self.try_with_news(now);
        }
        if is_replaced {
            self.servers.question_others(now, link);
        }
        let is_new = self.servers.confirm(link);
        self.unpark(now);
        if is_new {
            self.try_with_news(now);
        }
    }

    /// Retries at once the operations that are backing off from a reconfiguration, as a new map or link may unblock
    /// them.
    fn try_with_news(&mut self, now: Instant) {
        for key in self.ops.matching(Op::awaits_news) {
            if let Some(op) = self.ops.get_mut(key) {
                op.turns = 0;
                self.route_again(now, key);
            }
        }
    }

    fn on_reply(&mut self, now: Instant, link: LinkId, node: NodeId, reply: &mut Reply) {
        let (key, attempt) = Key::of_request_id(reply.id);
        if let Some(hint) = reply.hint {
            self.servers.note_epoch(now, link, hint.epoch);
            if reply.outcome.payload() >= LARGE_REPLY_BYTES {
                self.router.voters.suspend(hint.group, Some(link), now + LARGE_REPLY_PAUSE);
            }
            // Ignore hints about groups that are not in the map, which would only add unused entries.
            if let (Some(leader), Some(map)) = (hint.leader, self.map())
                && map.partition(hint.group).is_some()
            {
                self.note_leader(now, hint.group, leader, key);
                self.servers.reach(now, link, leader);
            }
        }
        if let Some(&Op { group: id, turns, .. }) = self.ops.get(key).filter(|op| is_probe(op, attempt))
            && let Some(group) = self.groups.get_mut(id)
        {
            // A reply without a routing hint came directly from the leader, so other operations should go there too.
            let turns = if reply.hint.is_some() { turns } else { 0 };
            self.stats.retries += group.probing.end(now, id, key, turns, &mut self.ops);
        }
        let Some(mut op) = self.ops.get_mut(key) else {
            return self.on_stray_reply(now, link, key, &reply.outcome);
        };
        if op.wrapping != Wrapping::Plain {
            let Op { state, group, .. } = *op;
            if state == State::Downloading {
                // The reply has been overtaken. An outline in it must still be released.
                if matches!(reply.outcome, Outcome::Download(_)) {
                    self.on_stray_reply(now, link, key, &reply.outcome);
                }
                return self.stats.late += 1;
            }
            let (downloads, mut io) = self.downloads();
            let is_handled =
                downloads.on_wrapped_reply(now, link, (key, attempt), &mut reply.outcome, &mut io);
            match self.ops.get_mut(key) {
                Some(op) if op.state == State::Downloading => return self.unlist(key, state, group),
                Some(unanswered) if !is_handled => op = unanswered,
                _ => return,
            }
        }
        if let Outcome::Refused(refusal) = &reply.outcome {
            // Only the first reply to an attempt shows whether that attempt was appended.
            if !op.end_attempt(attempt) {
                return self.stats.late += 1;
            }
            let Self { servers, groups, stats, .. } = self;
            let step = on_refused(now, (link, attempt), op, refusal.clone(), servers, groups, stats);
            return self.follow(now, key, step);
        }
        if let Some(sent) = op.sent(attempt).filter(|_| op.work.is_prompt()) {
            self.retries.answer_time.sample(now - sent);
        }
        if reply.hint.is_none() && !matches!(reply.outcome, Outcome::Stale { .. }) {
            // A reply without a routing hint comes from the leader.
            op.turns = 0;
            let group = op.group;
            self.note_leader(now, group, node, key);
        }
        if let Some((fence, updates)) = self.finishes.settled_by(key, &reply.outcome, &self.ops) {
            self.end_fence(now, fence, updates);
        }
        self.on_outcome(now, key, attempt, &mut reply.outcome);
    }

    /// Handles an answer other than a refusal.
    #[inline]
    fn on_outcome(&mut self, now: Instant, key: Key, attempt: u32, outcome: &mut Outcome) {
        let Some(entry) = self.ops.entry(key) else { return };
        if matches!(
            (&entry.op.work, &*outcome),
            (Work::LargeStep(_), Outcome::Large(_) | Outcome::Response(_))
        ) {
            return self.on_large_reply(now, key, outcome);
        }
        if matches!(outcome, Outcome::Response(it) if matches!(**it, Response::TooLarge))
            && self.downloads.wrap(entry.op)
        {
            return self.route_again(now, key);
        }
        let answered = Answered { entry, attempt, groups: &mut self.groups, stats: &mut self.stats };
        match answered.on_answer(now, outcome, self.retries.timeouts.retry) {
            Step::Answer(answer) => self.complete(now, key, Ok(answer)),
            step => self.follow(now, key, step),
        }
    }

    /// Handles a reply that no operation waits for.
    #[cold]
    fn on_stray_reply(&mut self, now: Instant, link: LinkId, key: Key, outcome: &Outcome) {
        let Outcome::Download(reply) = outcome else {
            self.stats.late += 1;
            if let Some(batch) = self.finishes.on_late_reply(now, key, outcome, self.map()) {
                self.send_finishes(now, batch);
            }
            return;
        };
        let (downloads, mut io) = self.downloads();
        match downloads.on_reply(now, link, reply, &mut io) {
            Some((key, Ended::Complete(attempt, mut outcome))) => {
                self.on_outcome(now, key, attempt, &mut outcome)
            }
            Some((key, Ended::Failed(step))) => self.follow(now, key, step),
            None => {}
        }
        let (downloads, mut io) = self.downloads();
        downloads.request_pieces(&mut io);
    }

    pub(super) const fn downloads(&mut self) -> (&mut Downloads, Io<'_>) {
        (
            &mut self.downloads,
            Io { ops: &mut self.ops, endpoint: &mut self.servers.endpoint, stats: &mut self.stats },
        )
    }

    /// Records a group's leader, as learnt from a reply to the operation `key`.
    #[inline]
    fn note_leader(&mut self, now: Instant, id: GroupId, leader: NodeId, key: Key) {
        let group = self.groups.get_or_default(id);
        if group.leader.replace(leader) != Some(leader) {
            self.stats.retries += group.probing.end(now, id, key, 0, &mut self.ops);
            if self.retries.has_watched {
                self.retries.redirect_long_polls(
                    now,
                    id,
                    self.servers.endpoint.link_to(leader),
                    key,
                    &mut self.ops,
                );
            }
        }
    }
}
