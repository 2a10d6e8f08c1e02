//! Sends heartbeat requests, answers them and evaluates each round.

use haystack_instrument::mutation::mutated;
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, NodeId};
use haystack_wire::message::election::{Heartbeat, HeartbeatAck, HeartbeatBody};
use haystack_wire::time::Duration;

use super::peers::{Peer, SILENT_ROUNDS, Seq};
use super::{
    DEFERRING_ROUNDS, Election, HURRY_ROUNDS, N_LIMIT, NONCE_BITS, NONCE_MASK, Observed, Output,
    PERIOD_LIMIT, QUARTERS, QUICK_ROUNDS, ROUND_TRIPS, RTT_CHECK_INTERVAL, State, TIMEOUT_ROUNDS, URGENT,
    WORRIED,
};

/// A round-trip measurement that may end a lengthened round early.
#[derive(Clone, Copy, Debug)]
pub(super) struct RttCheck {
    /// When the result is checked.
    pub(super) at: Instant,
    /// The measured request, sent [`RTT_CHECK_INTERVAL`] before `at`.
    asked: Seq,
    /// How long a majority took to answer the request.
    took: Option<Duration>,
}

impl Election {
    /// Reacts to changes in the replica's state since the last call.
    pub(super) fn note(&mut self, now: Instant, state: &State) {
        self.looked = None;
        self.learn(state.promised);
        let leads = state.leads();
        if leads != self.leading {
            // Read rounds and leases vouch for one ballot. Another leader may have decided writes between two of them.
            self.leading = leads;
            self.stranded = 0;
            self.stats.reads_abandoned += self.reads.clear();
            self.peers.iter_mut().for_each(|peer| peer.lease_start = None);
        }
        self.wake_unless_healthy(now, state);
    }

    /// Records a ballot. A new highest ballot restarts the takeover wait, so that its candidate has time to succeed.
    fn learn(&mut self, ballot: Ballot) {
        if ballot <= self.highest {
            return;
        }
        self.highest = ballot;
        // A ballot numbered zero only advertises a priority, and has no candidate to wait for.
        if ballot.n > 0 {
            self.rise = self.asked + 1;
            self.leaderless = 0;
        }
    }

    /// Whether a replica of this view could have created the ballot.
    fn plausible(&self, ballot: Ballot) -> bool {
        let replica = ballot.node == self.config.me || self.peers.get(ballot.node).is_some();
        ballot == Ballot::default() || replica && ballot.n <= N_LIMIT
    }

    pub(super) fn nonce(&self, seq: Seq, bits: u64) -> u64 {
        (self.base.wrapping_add(seq) << NONCE_BITS) | bits
    }

    /// The nonce of the present round.
    pub(super) fn round_nonce(&self) -> u64 {
        self.routine_nonce(self.round)
    }

    /// The nonce of a request that is not urgent.
    fn routine_nonce(&self, seq: Seq) -> u64 {
        self.nonce(seq, if self.content == 0 { WORRIED } else { 0 })
    }

    /// The request number of a nonce, if this replica sent it.
    fn seq(&self, nonce: u64) -> Option<Seq> {
        let seq = (nonce >> NONCE_BITS).wrapping_sub(self.base) & NONCE_MASK;
        // A nonce that was not sent yet would confirm future reads. The random base keeps out the answers to an earlier
        // election's requests.
        (1..=self.asked).contains(&seq).then_some(seq)
    }

    pub(super) fn question(&self, nonce: u64, state: &State) -> HeartbeatBody {
        let lease = self.wanted_lease(state);
        HeartbeatBody::Ask(Heartbeat {
            nonce,
            ballot: self.highest,
            len: state.len,
            decided: state.decided,
            lease,
        })
    }

    /// Whether this replica is happy, based on responses to request `since` or later.
    pub(super) fn happy(&self, since: Seq, state: &State) -> bool {
        self.happy_by(|peer| peer.answered >= since, state)
    }

    /// Whether this replica is happy, considering only peers that satisfy `counts`.
    fn happy_by(&self, counts: impl Fn(&Peer) -> bool, state: &State) -> bool {
        if let Some(ballot) = state.leads() {
            // Being reachable is not enough: a peer with another promise accepts nothing from this leader.
            let holds = self.peers.majority(|peer| counts(peer) && peer.promised == ballot);
            // Replicas that this one does not hear may form a prompt majority without it. A slow leader hands over instead.
            let may_be_prompt = |peer: &Peer| !counts(peer) || !peer.is_disk_slow;
            let others_may_do_better = || {
                self.has_prompt_majority(&counts, state)
                    || !state.is_disk_slow && self.peers.majority_if(false, may_be_prompt)
            };
            return holds && (state.progressing || !others_may_do_better());
        }
        let leader = state.promised;
        // Only the leader's own report counts. Followers could otherwise keep each other happy after it has died.
        let works = |peer: &Peer| counts(peer) && peer.happy && peer.promised == leader;
        leader.n > 0 && self.peers.get(leader.node).is_some_and(works)
    }

    /// Whether the replicas whose disks are not slow form a majority, considering only peers that satisfy `counts`. Both a
    /// decision and an election need one.
    fn has_prompt_majority(&self, counts: impl Fn(&Peer) -> bool, state: &State) -> bool {
        self.peers.majority_if(!state.is_disk_slow, |peer| counts(peer) && !peer.is_disk_slow)
            || mutated!(self.config, SlowDisksDepose)
    }

    /// Whether a happy peer that knows the highest ballot has answered request `since` or a later one.
    pub(super) fn hears_happy(&self, since: Seq) -> bool {
        // A peer that has not seen the highest ballot may be happy with a leader that is already deposed.
        self.peers.iter().any(|peer| peer.answered >= since && peer.happy && peer.leader >= self.highest)
    }

    /// The oldest request whose responses count when this replica reports whether it is happy. Normally the previous
    /// and the current round count. The more overdue the current round is, the fewer responses count.
    fn reportable_since(&self, now: Instant) -> Seq {
        // After a local stall, the recorded answers are old. Reporting them would delay the replacement of a dead
        // leader.
        if now > self.closes + self.period {
            Seq::MAX
        } else if self.was_round_ignored || now > self.closes + self.period / 2 {
            self.round.max(self.fresh)
        } else {
            self.fresh
        }
    }

    pub(super) fn answer(&mut self, now: Instant, from: NodeId, ask: &Heartbeat, state: &State) {
        // `highest` never falls, so an impossible ballot would affect every later takeover.
        if !self.plausible(ask.ballot) {
            self.stats.drop_bad_ballot += 1;
            return;
        }
        self.learn(ask.ballot);
        if ask.nonce & WORRIED != 0 {
            // The sender's last round failed. If the sender is the leader, stop reporting it as healthy until it
            // responds again.
            self.end_quiescence(now, Some(from).filter(|from| *from == state.promised.node), state);
        }
        let since = self.reportable_since(now);
        let counts = |peer: &Peer| peer.answered >= since.max(peer.doubted);
        let grants_lease = self.grants_lease(from, ask, state);
        let answer = HeartbeatAck {
            nonce: ask.nonce,
            promised: state.promised,
            accepted_round: state.accepted_round,
            len: state.len,
            decided: state.decided,
            leader: self.highest,
            quorum_connected: self.peers.majority(counts),
            happy: self.happy_by(counts, state),
            grants_lease,
            is_disk_slow: state.is_disk_slow,
        };
        self.stats.answers += 1;
        // The grant precedes the answer, so the lease binds this replica before the leader can count on it.
        if grants_lease {
            let length = Duration::from_millis(u64::from(ask.lease));
            self.outputs.push_back(Output::GrantLease { to: from, length });
        }
        let urgent = ask.nonce & URGENT != 0;
        self.outputs.push_back(Output::Send { to: from, body: HeartbeatBody::Answer(answer), urgent });
    }

    pub(super) fn take_answer(&mut self, now: Instant, from: NodeId, ack: &HeartbeatAck, state: &State) {
        let Some(seq) = self.seq(ack.nonce) else {
            self.stats.drop_unknown_nonce += 1;
            return;
        };
        if !self.plausible(ack.promised) || !self.plausible(ack.leader) {
            self.stats.drop_bad_ballot += 1;
            return;
        }
        self.learn(ack.promised.max(ack.leader));
        // Reads and leases take late answers too. They depend on when the request was sent, not on the round.
        self.count_for_reads(from, seq, ack.promised, state);
        self.count_for_lease(now, from, seq, ack, state);
        if seq < self.round {
            // A late answer does not show that the peer is well now. It only indicates that the period may be too
            // short.
            self.stats.drop_stale_nonce += 1;
            let round = self.round;
            self.peers.get_mut(from).into_iter().for_each(|peer| peer.take_late(seq, round));
            return;
        }
        if !self.peers.get_mut(from).is_some_and(|peer| peer.take(seq, ack)) {
            self.stats.drop_duplicate += 1;
            return;
        }
        if self.reached.is_none() && self.peers.majority(|peer| peer.answered >= self.round) {
            self.reached = Some(now);
        }
        if let Some(RttCheck { at, asked, took: took @ None }) = &mut self.rtt_check
            && self.peers.majority(|peer| peer.answered >= *asked)
        {
            *took = Some((now + RTT_CHECK_INTERVAL).saturating_since(*at));
        }
        if !self.is_quiescent
            && self.reads.is_empty()
            && self.peers.iter().all(|peer| peer.answered >= self.round && peer.happy)
        {
            // No request needs a retransmission.
            self.repeat = None;
        }
        let HeartbeatAck { promised, accepted_round, len, decided, .. } = *ack;
        let seen = Observed { promised, accepted_round, len, decided };
        self.outputs.push_back(Output::Observed { from, seen });
        self.found(now, state);
    }

    /// Counts a peer's confirmation of the read round with this nonce. The caller has verified that the peer confirmed
    /// the ballot in which this replica leads. A confirmation does not count as an answer to an election round.
    pub fn handle_confirmation(&mut self, from: NodeId, nonce: u64) {
        match self.seq(nonce) {
            Some(seq) => self.count_confirmation(from, seq),
            None => self.stats.drop_unknown_nonce += 1,
        }
    }

    fn count_for_reads(&mut self, from: NodeId, seq: Seq, promised: Ballot, state: &State) {
        let Some(ballot) = state.leads() else { return };
        // Count only peers that are still promised to this ballot. Any other peer may have helped elect a newer leader.
        if promised != ballot {
            self.stats.drop_other_ballot += 1;
            return;
        }
        self.count_confirmation(from, seq);
    }

    fn count_confirmation(&mut self, from: NodeId, seq: Seq) {
        if let Some(peer) = self.peers.get_mut(from) {
            // Answers can be reordered, and an older one takes nothing back.
            peer.confirmed = peer.confirmed.max(seq);
        }
        self.confirm_reads();
    }

    pub(super) fn confirm_reads(&mut self) {
        while let Some(seq) = self.reads.confirmed(&self.peers) {
            self.stats.reads_confirmed += 1;
            self.outputs.push_back(Output::Confirmed { nonce: self.nonce(seq, URGENT) });
        }
    }

    pub(super) fn take_hand_over(&mut self, now: Instant, from: NodeId, ballot: Ballot, state: &State) {
        // A delayed or repeated HandOver must not depose a later leader.
        let is_leader =
            ballot.n > 0 && from == ballot.node && ballot == state.promised && ballot == self.highest;
        // A successor without a majority would depose a working leader, and then fail to replace it.
        let answers = |peer: &Peer| peer.answered >= self.fresh;
        // A leader that leaves because of its disk cannot be a part of that majority.
        let can_win = if self.peers.get(from).is_some_and(|leader| leader.is_disk_slow) {
            self.has_prompt_majority(answers, state)
        } else {
            self.peers.majority(answers)
        };
        // A ballot without a campaign would only make the other replicas refuse the leader's next request.
        let can_campaign = state.may_lead && !state.is_lease_foreign;
        if !is_leader || !can_campaign || !can_win {
            self.stats.drop_hand_over += 1;
            return;
        }
        // HandOver is also the release of this replica's lease, which would otherwise block its own campaign.
        self.take_back(from, ballot);
        self.stats.hand_overs += 1;
        self.lead(now, state);
    }

    /// At bootstrap, the replica with the highest priority leads once all peers report that there was no earlier
    /// leader.
    pub(super) fn found(&mut self, now: Instant, state: &State) {
        let first = self.highest.n == 0
            && self.highest.node == self.config.me
            && state.may_lead
            && state.leased_until.is_none();
        // Wait for all peers: a silent one may have a higher priority, or know of a leader.
        if first && self.peers.iter().all(|peer| peer.answered >= self.round) {
            self.lead(now, state);
        }
    }

    /// Whether the rounds evaluated so far justify a takeover.
    pub(super) fn may_take_over(&self, state: &State) -> bool {
        // The preferred replica gets the first try, so that leaders start where the placement wants them.
        let hopeful = self.highest.n == 0 && self.highest.node != self.config.me;
        let timeout = if hopeful || state.is_disk_slow { DEFERRING_ROUNDS } else { TIMEOUT_ROUNDS };
        let another = state.leads() != Some(self.highest);
        // A replica without a majority could not win, and its higher ballot would only disrupt the others.
        state.may_lead && another && self.quorum_connected && self.leaderless >= timeout
    }

    /// Takes over with a new ballot, and starts a round immediately to observe the promises.
    pub(super) fn lead(&mut self, now: Instant, state: &State) {
        if self.highest.n >= N_LIMIT {
            return;
        }
        // Rule 8: `highest` includes this replica's own promise, so the ballot is new. The node ID makes it unique.
        let ballot = Ballot { n: self.highest.n + 1, priority: self.config.priority, node: self.config.me };
        self.learn(ballot);
        self.stranded = 0;
        self.content = 0;
        self.stats.takeovers += 1;
        self.outputs.push_back(Output::Lead { ballot });
        self.open_round(now, state);
    }

    /// Evaluates the round that has just ended.
    pub(super) fn judge(&mut self, now: Instant, state: &State) {
        let round = self.round;
        let happy = self.happy(round, state);
        // A round that ends this late may have failed because this process stalled. Excuse only one in a row, or a busy
        // node would never replace a dead leader.
        let late = !happy && !self.was_round_ignored && now > self.closes + self.period / 2;
        if self.learn_period() || late {
            self.was_round_ignored = true;
            self.stats.rounds_void += 1;
            self.content = 0;
            return;
        }
        self.was_round_ignored = false;
        self.fresh = round;
        self.quorum_connected = self.peers.majority(|peer| peer.answered >= round);
        for peer in self.peers.iter_mut().filter(|peer| peer.answered < round) {
            peer.silent = peer.silent.saturating_add(1);
        }
        self.unhappy = if happy { 0 } else { self.unhappy.saturating_add(1) };
        if happy || self.hears_happy(round) {
            // A peer's working leader counts too: a replica that only lacks a link to the leader must not depose it.
            self.leaderless = 0;
        } else if round >= self.rise {
            // A round that began before the highest ballot appeared does not count against its candidate.
            self.leaderless = self.leaderless.saturating_add(1);
        }
        let well = happy && self.all_are_healthy(state);
        self.content = if well { self.content.saturating_add(1) } else { 0 };
        self.judge_leader(now, happy, state);
        if self.takeover.is_none() && self.may_take_over(state) {
            // The jitter lets one replica go first, so that candidates rarely outbid each other.
            let jitter = u64::try_from(self.jitter().as_nanos()).unwrap_or(u64::MAX);
            let at = now + Duration::from_nanos(self.rng.below(jitter.max(1)));
            self.takeover = Some(state.leased_until.map_or(at, |leased_until| at.max(leased_until)));
        }
    }

    /// Adapts the period to response times. Returns true if it was lengthened because a majority responded late.
    fn learn_period(&mut self) -> bool {
        let (learned, quick) = self.learned;
        if let Some(reached) = self.reached {
            let soon = (reached - self.opened) * ROUND_TRIPS <= self.period / 2;
            // Weight the round by its length, so that recovery time does not depend on the period.
            let rounds = self.period.as_nanos() / self.config.round.as_nanos();
            let rounds = u16::try_from(rounds).unwrap_or(QUICK_ROUNDS).clamp(1, QUICK_ROUNDS);
            let quick = if soon && learned > Duration::ZERO { quick + rounds } else { quick };
            self.learned = if quick >= QUICK_ROUNDS { (learned / 2, 0) } else { (learned, quick) };
            return false;
        }
        let short = self.period < PERIOD_LIMIT && self.peers.majority(|peer| peer.speaks(self.round));
        if short {
            self.learned = ((self.period * 2).min(PERIOD_LIMIT), 0);
        }
        short
    }

    fn judge_leader(&mut self, now: Instant, happy: bool, state: &State) {
        let Some(ballot) = state.leads() else { return };
        let stranding = |peer: &Peer| peer.answered >= self.round && peer.promised > ballot;
        // A failed transfer has released this ballot's leases. And replicas that know a failed candidate's higher ballot grant
        // no leases and refuse transfers, even if none has promised it.
        let is_spent = self.has_released(ballot) || (self.highest > ballot && self.round >= self.rise);
        // The new ballot must wait for prompt disks, since reads stop until it is promised.
        let renews = is_spent && self.has_prompt_majority(|peer| peer.answered >= self.round, state);
        let strands = happy && state.may_lead && (renews || self.peers.iter().any(stranding));
        self.stranded = if strands { self.stranded.saturating_add(1) } else { 0 };
        if self.stranded >= TIMEOUT_ROUNDS {
            // A stranded peer cannot take back its promise, so only a higher ballot can include it again.
            self.stats.reballots += 1;
            self.lead(now, state);
        } else if self.unhappy >= TIMEOUT_ROUNDS && (!self.quorum_connected || self.highest > ballot) {
            // A leader that is merely stalled stays, since stepping down would not produce a better one.
            self.stats.step_downs += 1;
            self.outputs.push_back(Output::StepDown);
        }
    }

    pub(super) fn open_round(&mut self, now: Instant, state: &State) {
        self.stats.rounds += 1;
        self.is_quiescent = false;
        self.asked += 1;
        self.note_asked(now);
        self.round = self.asked;
        self.period = self.stretched();
        self.opened = now;
        // A sole voter has its majority at once.
        self.reached = self.peers.majority(|_| false).then_some(now);
        self.closes = next_close(now, self.period);
        self.repeat = Some(now + self.period / QUARTERS);
        self.rtt_check = (self.period > RTT_CHECK_INTERVAL).then(|| self.next_rtt_check(now));
        self.ask_all(self.round_nonce(), state);
    }

    fn ask_all(&mut self, nonce: u64, state: &State) {
        let body = self.question(nonce, state);
        for peer in self.peers.iter() {
            self.outputs.push_back(Output::Send { to: peer.node, body, urgent: false });
        }
    }

    /// Starts measuring the round trip of the latest request.
    fn next_rtt_check(&self, now: Instant) -> RttCheck {
        RttCheck { at: now + RTT_CHECK_INTERVAL, asked: self.asked, took: None }
    }

    /// Restarts the round if it is more than twice as long as the current round trip requires.
    pub(super) fn shorten_round(&mut self, now: Instant, state: &State) -> bool {
        let Some(rtt_check) = self.rtt_check.filter(|rtt_check| rtt_check.at <= now) else { return false };
        if let Some(took) = rtt_check.took {
            // Shrink the learned period, with a factor of two as hysteresis.
            self.learned.0 = self.learned.0.min(took * ROUND_TRIPS * 2);
        }
        let too_long = self.stretched() * 2 < self.period;
        if too_long {
            self.stats.rounds_void += 1;
            self.open_round(now, state);
        } else {
            // Use a new nonce, since responses to the old one may still be delayed.
            self.asked += 1;
            self.note_asked(now);
            self.rtt_check = Some(self.next_rtt_check(now));
            self.ask_all(self.routine_nonce(self.asked), state);
        }
        too_long
    }

    /// Retransmits unanswered round and read requests. A newly unhappy replica also polls unhappy peers, whose state
    /// may change soon.
    pub(super) fn repeat_questions(&mut self, now: Instant, state: &State) {
        let hurry = self.unhappy < HURRY_ROUNDS && !self.happy(self.fresh, state);
        let (oldest, newest) = self.reads.span().unwrap_or_default();
        // An answer to the newest request covers the round and all open reads, so one retransmission serves them all.
        let body = self.question(self.routine_nonce(self.round.max(newest)), state);
        let mut repeated = 0;
        for peer in self.peers.iter().filter(|peer| peer.silent < SILENT_ROUNDS) {
            if peer.answered < self.round || peer.confirmed < oldest || hurry && !peer.happy {
                repeated += 1;
                self.outputs.push_back(Output::Send { to: peer.node, body, urgent: false });
            }
        }
        self.stats.asks_repeated += repeated;
        let next = now + self.period / QUARTERS;
        self.repeat = (repeated > 0 && next < self.closes).then_some(next);
    }

    /// The period required by the measured round trip. It is rounded up to a multiple of a quarter of the configured
    /// round length, so that the rounds of groups on the same nodes stay aligned.
    fn stretched(&self) -> Duration {
        let round = self.config.round;
        let measured = self.rtt.min(PERIOD_LIMIT) * ROUND_TRIPS;
        let wanted = measured.max(self.learned.0).min(PERIOD_LIMIT);
        if wanted <= round {
            return round;
        }
        let step = (round / QUARTERS).max(Duration::from_nanos(1));
        let steps = wanted.as_nanos().div_ceil(step.as_nanos());
        step * u32::try_from(steps).unwrap_or(u32::MAX)
    }

    /// Greatest jitter before a takeover: half a period, which is two round trips or more.
    pub(super) fn jitter(&self) -> Duration {
        self.period / 2
    }

    pub(super) fn tell_trust(&mut self, state: &State) {
        let trusted = self.happy(self.fresh, state).then_some(state.promised);
        if trusted != self.trusted {
            self.trusted = trusted;
            self.outputs.push_back(Output::Trust { leader: trusted });
        }
    }
}

/// When a round that starts at `now` ends. The end is aligned to a multiple of `period`, so the round lasts between 0.5
/// and 1.5 periods.
pub(super) fn next_close(now: Instant, period: Duration) -> Instant {
    let period = u64::try_from(period.as_nanos()).unwrap_or(u64::MAX).max(1);
    let count = now.as_nanos().saturating_add(period / 2) / period;
    Instant::from_nanos(count.saturating_add(1).saturating_mul(period))
}
