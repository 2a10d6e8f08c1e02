//! Validates membership updates and merges them into the table.

use haystack_wire::Instant;
use haystack_wire::ids::{Boot, NodeId};
use haystack_wire::message::membership::{Accused, GossipBody, Member, MemberState, Update};
use haystack_wire::unlisted_variant;

use super::config::{DOUBLES_MAX, INCARNATION_MAX, LEAP_MAX, MEMBERS_MAX};
use super::table::{Record, Suspicion, Tombstone};
use super::timers::Timer;
use super::{Conflict, Output, Swim};

/// Approximate maximum number of nodes that notify a suspect per period.
const HEARINGS_MAX: f64 = 32.0;

impl Swim {
    /// Validates and merges an update received from `from`.
    pub(super) fn learn(&mut self, now: Instant, from: NodeId, update: Update) {
        let (whom, state, addr) = match &update {
            Update::Member(Member { node, boot, incarnation, state, addr, .. }) => {
                (Accused { node: *node, boot: *boot, incarnation: *incarnation }, *state, Some(*addr))
            }
            Update::Suspect { whom, .. } => (*whom, MemberState::Suspect, None),
            Update::Dead { whom } => (*whom, MemberState::Dead, None),
            Update::Left { whom } => (*whom, MemberState::Left, None),
        };
        if whom.incarnation > INCARNATION_MAX || whom.boot.0 > INCARNATION_MAX {
            self.counters.drop_forged += 1;
            return;
        }
        if whom.node == self.me.node {
            self.on_update_about_self(now, from, whom, state, addr);
            return;
        }
        // Only the member itself may raise its incarnation by a large step.
        let (boot, incarnation) = match self.table.get(whom.node).map(|record| record.accused()) {
            Some(known) if known.boot == whom.boot => (known.boot, known.incarnation),
            Some(known) => (known.boot, 0),
            None => (whom.boot, 0),
        };
        // A durable node derives its boot number from its clock, so large jumps are valid.
        let boots = if whom.node.is_durable() { 0 } else { whom.boot.0.saturating_sub(boot.0) };
        let leaps = whom.incarnation.saturating_sub(incarnation).max(boots);
        if from != whom.node && leaps > LEAP_MAX {
            self.counters.drop_forged += 1;
            return;
        }
        // A node that receives no packets wrongly declares all its peers dead. So ignore accusations from dead members,
        // and treat a `Dead` update from a suspected member only as a suspicion.
        let standing = self.table.get(from).map(|record| record.member.state);
        let accuses = matches!(state, MemberState::Suspect | MemberState::Dead);
        if accuses && standing.is_some_and(|standing| standing >= MemberState::Dead) {
            self.counters.drop_accuser += 1;
            return;
        }
        if state == MemberState::Dead && standing == Some(MemberState::Suspect) {
            self.suspect(now, whom, from);
            return;
        }
        match update {
            Update::Member(member) => match state {
                MemberState::Alive => self.merge_alive(now, from, member),
                MemberState::Suspect => {
                    self.merge_alive(now, from, Member { state: MemberState::Alive, ..member });
                    self.suspect(now, whom, from);
                }
                MemberState::Dead => self.die(now, whom),
                MemberState::Left => self.end(now, whom, false),
                _ => unlisted_variant(),
            },
            Update::Suspect { whom, by } => self.suspect(now, whom, by),
            Update::Dead { whom } => self.die(now, whom),
            Update::Left { whom } => self.end(now, whom, false),
        }
    }

    /// The highest boot number that the cluster has reported for this node, if it exceeds the current one.
    pub const fn later_boot(&self) -> Option<Boot> {
        self.later_boot
    }

    /// Handles an update about this node.
    fn on_update_about_self(
        &mut self,
        now: Instant,
        from: NodeId,
        whom: Accused,
        state: MemberState,
        addr: Option<core::net::SocketAddr>,
    ) {
        let elsewhere = addr.filter(|addr| *addr != self.me.addr);
        // The removal of a durable node holds for all its boots.
        if state == MemberState::Left && whom.node.is_durable() && self.leaving.is_none() {
            return self.report(Conflict::Gone { by: from });
        }
        if whom.boot > self.me.boot {
            self.later_boot = self.later_boot.max(Some(whom.boot));
            let addr = elsewhere.unwrap_or(self.me.addr);
            // For a durable node, a higher boot number at its own address is not a conflict: the node itself used that
            // number before its disk was rolled back.
            if elsewhere.is_some() || !whom.node.is_durable() {
                self.report(Conflict::Identity { node: whom.node, addr });
            }
            return;
        }
        if whom.boot < self.me.boot || self.leaving.is_some() {
            return;
        }
        match state {
            MemberState::Left => self.report(Conflict::Gone { by: from }),
            MemberState::Suspect | MemberState::Dead => {
                if whom.incarnation >= self.me.incarnation {
                    self.counters.refuted += 1;
                    self.health = (self.health + 1).min(self.timing.health_max);
                    self.raise_incarnation(now, whom.incarnation);
                } else {
                    // Already refuted, but the refutation has not reached every member.
                    self.spread(now, Update::Member(self.me.clone()));
                }
                let word = Update::Member(self.me.clone());
                self.tell(from, GossipBody::Delta, vec![word], true);
            }
            MemberState::Alive => {
                if whom.incarnation >= self.me.incarnation
                    && let Some(addr) = elsewhere
                {
                    self.report(Conflict::Identity { node: whom.node, addr });
                }
                if whom.incarnation > self.me.incarnation {
                    self.raise_incarnation(now, whom.incarnation);
                }
            }
            _ => unlisted_variant(),
        }
    }

    /// Raises this node's incarnation above `heard`, which overrides accusations up to that incarnation.
    pub(super) fn raise_incarnation(&mut self, now: Instant, heard: u64) {
        let raised = heard.max(self.me.incarnation) + 1;
        if raised > INCARNATION_MAX {
            self.report(Conflict::Exhausted);
            return;
        }
        self.table.toggle(self.own());
        self.me.incarnation = raised;
        self.table.toggle(self.own());
        self.spread(now, Update::Member(self.me.clone()));
    }

    /// Merges a member's Alive record.
    fn merge_alive(&mut self, now: Instant, from: NodeId, member: Member) {
        let node = member.node;
        if let Some(tombstone) = self.table.tombstone(node) {
            if tombstone.proven || member.boot <= tombstone.boot {
                self.counters.drop_left += 1;
                return;
            }
            self.table.remove_tombstone(node);
        }
        let Some(known) = self.table.get(node) else {
            self.meet(now, from, member);
            return;
        };
        let order = (member.boot, member.incarnation);
        let known_order = (known.member.boot, known.member.incarnation);
        if order < known_order {
            return;
        }
        if order == known_order {
            if member.addr != known.member.addr {
                self.report(Conflict::Identity { node, addr: member.addr });
            }
            return;
        }
        let dead = !known.live();
        if dead && self.table.live() >= MEMBERS_MAX {
            self.counters.drop_full += 1;
            return;
        }
        let old = known.member.clone();
        self.clear_suspicion(node);
        self.spread(now, Update::Member(member.clone()));
        self.table.change(now, node, &mut self.rng, |known| *known = member.clone());
        self.note_name(now, &member);
        let same = Member { incarnation: old.incarnation, ..member.clone() } == old;
        if old.state != MemberState::Alive || old.boot != member.boot {
            self.outputs.push_back(Output::Alive(member));
        } else if !same {
            self.outputs.push_back(Output::Changed(member));
        }
    }

    /// Adds a previously unknown member.
    fn meet(&mut self, now: Instant, from: NodeId, member: Member) {
        if self.table.live() >= MEMBERS_MAX {
            self.counters.drop_full += 1;
            return;
        }
        if member.addr.port() == 0 || member.addr.ip().is_unspecified() || member.addr.ip().is_multicast() {
            self.counters.drop_forged += 1;
            return;
        }
        self.table.insert(now, member.clone(), &mut self.rng);
        self.note_name(now, &member);
        // A joining node need not gossip records that the cluster already has.
        if from == member.node || self.sync.settled(now) {
            self.spread(now, Update::Member(member.clone()));
        } else if !self.queue.is_empty() {
            self.start_gossip(now);
        }
        self.outputs.push_back(Output::Alive(member));
    }

    /// Removes the member's suspicion and its timer, without changing the member's state.
    fn clear_suspicion(&mut self, node: NodeId) {
        let suspicion = self.table.get_mut(node).and_then(|record| record.suspicion.take());
        if let Some(suspicion) = suspicion {
            self.timers.cancel(suspicion.next, Timer::Suspicion(node));
        }
    }

    /// Handles a report that `by` could not reach a member.
    pub(super) fn suspect(&mut self, now: Instant, whom: Accused, by: NodeId) {
        let node = whom.node;
        let Some(record) = self.table.get(node) else { return };
        let known = record.accused();
        let state = record.member.state;
        if whom.boot != known.boot || whom.incarnation < known.incarnation {
            return;
        }
        if whom.incarnation == known.incarnation && state == MemberState::Suspect {
            self.confirm(now, whom, by);
            return;
        }
        if whom.incarnation == known.incarnation && state >= MemberState::Dead {
            return;
        }
        if state == MemberState::Dead && self.table.live() >= MEMBERS_MAX {
            self.counters.drop_full += 1;
            return;
        }
        self.clear_suspicion(node);
        self.table.change(now, node, &mut self.rng, |member| {
            member.incarnation = whom.incarnation;
            member.state = MemberState::Suspect;
        });
        let deadline = now + self.timing.suspicion_for(self.live(), 0);
        let first = self.hearing();
        let next = (now + self.share(first)).min(deadline);
        if let Some(record) = self.table.get_mut(node) {
            record.suspicion = Some(Suspicion { started: now, deadline, next, accusers: vec![by] });
            if state == MemberState::Dead {
                let member = Member { state: MemberState::Alive, ..record.member.clone() };
                self.outputs.push_back(Output::Alive(member));
            }
        }
        self.timers.set(next, Timer::Suspicion(node));
        self.counters.suspected += 1;
        self.spread(now, Update::Suspect { whom, by });
        if state != MemberState::Suspect {
            self.outputs.push_back(Output::Suspect(node));
        }
    }

    /// Shortens a suspicion's timeout when another member confirms it.
    fn confirm(&mut self, now: Instant, whom: Accused, by: NodeId) {
        let nodes = self.live();
        let needed = self.timing.confirmations_among(nodes);
        if by != self.me.node && self.table.get(by).is_none_or(|record| !record.live()) {
            return;
        }
        let Some(record) = self.table.get_mut(whom.node) else { return };
        let Some(suspicion) = &mut record.suspicion else { return };
        if suspicion.accusers.len() > needed || suspicion.accusers.contains(&by) {
            return;
        }
        suspicion.accusers.push(by);
        let lasts = self.timing.suspicion_for(nodes, suspicion.accusers.len() - 1);
        let deadline = (suspicion.started + lasts).max(now);
        suspicion.deadline = deadline;
        let next = suspicion.next.min(deadline);
        let before = core::mem::replace(&mut suspicion.next, next);
        self.timers.cancel(before, Timer::Suspicion(whom.node));
        self.timers.set(next, Timer::Suspicion(whom.node));
        self.spread(now, Update::Suspect { whom, by });
    }

    pub(super) fn on_suspicion_due(&mut self, now: Instant, node: NodeId) {
        let every = self.hearing();
        let Some(record) = self.table.get_mut(node) else { return };
        let whom = record.accused();
        let Some(suspicion) = &mut record.suspicion else { return };
        if suspicion.deadline <= now {
            self.die(now, whom);
            return;
        }
        suspicion.next = (now + every).min(suspicion.deadline);
        self.timers.set(suspicion.next, Timer::Suspicion(node));
        self.answer(node, GossipBody::Delta);
    }

    /// Interval at which a suspect is notified, so that it can repeat a lost refutation. Grows with the cluster to
    /// bound traffic.
    fn hearing(&self) -> core::time::Duration {
        self.timing.period.mul_f64((self.live() as f64 / HEARINGS_MAX).max(1.0))
    }

    /// Marks a member as dead.
    pub(super) fn die(&mut self, now: Instant, whom: Accused) {
        let node = whom.node;
        let Some(record) = self.table.get(node) else { return };
        let known = record.accused();
        if whom.boot != known.boot || whom.incarnation < known.incarnation || !record.live() {
            return;
        }
        self.clear_suspicion(node);
        self.drop_flights(node);
        self.table.change(now, node, &mut self.rng, |member| {
            member.incarnation = whom.incarnation;
            member.state = MemberState::Dead;
        });
        self.counters.died += 1;
        // Forget the member's name conflicts, so that they are reported again if it returns.
        self.reported.retain(|conflict| {
            !matches!(conflict, Conflict::Name { first, second, .. } if *first == node || *second == node)
        });
        self.spread(now, Update::Dead { whom });
        self.outputs.push_back(Output::Dead(node));
        self.if_alone(now);
    }

    /// Replaces a departed member with a tombstone.
    pub(super) fn end(&mut self, now: Instant, whom: Accused, proven: bool) {
        let node = whom.node;
        let known = self.table.get(node);
        if !proven && known.is_some_and(|known| whom.boot < known.member.boot) {
            return;
        }
        let before = self.table.tombstone(node);
        if before.is_some_and(|before| before.boot >= whom.boot && (before.proven || !proven)) {
            return;
        }
        let until = now + self.timing.tombstone;
        // A late leave message must not undo a removal, or the node's next boot would be accepted.
        let is_proven = proven || before.is_some_and(|before| before.proven);
        let tombstone =
            Tombstone { boot: whom.boot, incarnation: whom.incarnation, until, proven: is_proven };
        let met = known.is_some();
        let live = known.is_some_and(Record::live);
        self.clear_suspicion(node);
        self.drop_flights(node);
        self.table.add_tombstone(node, tombstone);
        // Gossip and report a departure even if the member is unknown here, since this node may be the coordinator or
        // the only receiver of the message. Proven exits of unknown members are skipped, because the directory
        // announces them.
        if met || !proven {
            self.spread(now, Update::Left { whom });
        }
        if live || !proven {
            self.outputs.push_back(Output::Left(node));
        }
        if met {
            self.if_alone(now);
        }
    }

    /// Schedules a conflict check if another live member has the same name.
    fn note_name(&mut self, now: Instant, member: &Member) {
        if member.name.is_empty() {
            return;
        }
        let other = if member.name == self.me.name { Some(self.me.node) } else { None };
        let other = other.or_else(|| self.table.twin(member));
        if let Some(other) = other {
            self.watch_names(now, other, member.node);
        }
    }

    fn watch_names(&mut self, now: Instant, one: NodeId, other: NodeId) {
        let pair = (one.min(other), one.max(other));
        if self.name_clashes.len() < DOUBLES_MAX
            && !self.name_clashes.iter().any(|(_, a, b)| (*a, *b) == pair)
        {
            let due = now + self.timing.name_hold;
            self.name_clashes.push_back((due, pair.0, pair.1));
            self.timers.set(due, Timer::Names);
        }
    }

    pub(super) fn look_at_names(&mut self, now: Instant) {
        while let Some((due, one, other)) = self.name_clashes.front().copied()
            && due <= now
        {
            self.name_clashes.pop_front();
            let bearer = |node| if node == self.me.node { Some(&self.me) } else { self.get(node) };
            let (Some(first), Some(second)) = (bearer(one), bearer(other)) else { continue };
            let worst = first.state.max(second.state);
            if first.name != second.name || worst > MemberState::Suspect {
                continue;
            }
            if worst == MemberState::Suspect {
                self.watch_names(now, one, other);
            } else {
                let name = first.name.clone();
                self.report(Conflict::Name { name, first: one, second: other });
            }
        }
    }
}
