//! Exchanges probes and checkups with the linked peers, and collects each node's findings.
//!
//! A checkup lists all of a node's *findings*. `status` shows them with their remedies, and the metric `haystack_attention`
//! exports them. The symptoms in `daemon/membership/src/health.rs` make a node give its roles away. The findings that
//! lower its `terms::Acceptance` move its clients. The other findings below and in `daemon/membership/src/terms.rs` move nothing:
//!
//! | Concern | Condition |
//! |---|---|
//! | `clock_ahead`, `clock_behind` | The wall clock differs from most peers' by over 1 s, beyond what the round trip explains |
//! | `shared_loss` | The node loses 10 % of its packets, but its peers are no better |
//! | `lag` | A voter needs over 5 s to store and apply what was decided, or has needed over 1 s for 10 s |
//! | `not_serving` | The Redis port has refused clients for 5 s, although the node is ready and reaches a majority of some partition |
//! | `connection_limit`, `connection_files`, `connection_memory` | The Redis port has refused a connection within 30 s, because of its setting, its file descriptors or its memory |
//! | `certificate_invalid`, `certificate_expiring` | The certificate is not valid now, or has under 14 days and under a quarter of its lifetime left |
//! | `reload_failed`, `restart_pending` | The latest reload has failed, or has found changes that need a restart |
//! | `ignored_users`, `ignored_keys`, `ignored_memory_limit`, `ignored_caches` | The shared configuration overrides an edit of the host's files |
//! | `memory_limit` | The cluster's limit does not fit into this daemon's memory |
//! | `memory_mode` | The config omits `durable`, and the state directory keeps the node in memory mode |

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::health::{Checkup, Concern, Finding, Fitness, Probe, Term};
use haystack_wire::message::membership::MemberState;
use haystack_wire::sorted::SortedMap;
use slog::{Logger, info, warn};

use super::membership::Membership;
use crate::config::Config;
use crate::membership::health::{Health, Neighbor};
use crate::membership::terms;
use crate::node::control::Context;

/// A checkup follows each probe whose sequence number is a multiple of this.
const PROBES_PER_CHECKUP: u64 = 10;
/// How long a peer's checkup counts. Several in a row may be lost.
const CHECKUP_TTL: Duration = Duration::from_secs(10);

/// After a change of the shared configuration, the peers' terms may be outdated for this long.
const CHANGE_GRACE: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(in crate::node) struct Checkups {
    me: NodeId,
    zone: String,
    pub(in crate::node) health: Health,
    /// What the driver reports about its own settings and state.
    terms: Vec<Term>,
    driver_findings: Vec<Finding>,
    /// All findings but that of the vitals, as of the latest checkup.
    findings: Vec<Finding>,
    /// The latest checkup of each peer, and its arrival.
    peers: SortedMap<NodeId, (Instant, Checkup)>,
    /// Until when differences in users and keys are expected.
    changing_until: Instant,
    /// Whether terms have changed since the latest checkup. The next then comes early, since clients follow its verdict.
    has_new_terms: bool,
    log: Logger,
}

impl Checkups {
    pub(super) fn new(me: NodeId, config: &Config, log: Logger) -> Self {
        Self {
            me,
            zone: config.zone.clone(),
            health: Health::new(config.may_be_impaired, config.mutations),
            terms: Vec::new(),
            driver_findings: Vec::new(),
            findings: Vec::new(),
            peers: SortedMap::new(),
            changing_until: Instant::ZERO,
            has_new_terms: false,
            log,
        }
    }

    pub(in crate::node) fn note_driver(&mut self, terms: Vec<Term>, findings: Vec<Finding>) {
        self.has_new_terms |= self.terms != terms;
        self.terms = terms;
        if self.health.poll_timeout().is_none() {
            // A node without peers has no checkups, and only the driver can find anything.
            self.findings.clone_from(&findings);
        }
        self.driver_findings = findings;
    }

    pub(super) fn note_shared_change(&mut self, now: Instant) {
        self.changing_until = now + CHANGE_GRACE;
    }

    pub(super) fn handle_link_down(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    pub(super) fn handle_probe(&mut self, cx: &mut Context<'_>, from: NodeId, probe: &Probe) {
        cx.worker.wall_clock.handle_probe(cx.now, from, probe);
        self.health.handle_probe(cx.now, cx.worker.wall_clock.unix_ms(cx.now), from, probe);
    }

    pub(super) fn handle_checkup(&mut self, now: Instant, from: NodeId, checkup: Checkup) {
        self.health.handle_checkup(from, checkup.sequence, checkup.vitals);
        self.has_new_terms |= self.peers.get(&from).map_or(&[][..], |(_, it)| &it.terms) != checkup.terms;
        self.peers.insert(from, (now, checkup));
    }

    pub(super) fn handle_timeout(&mut self, cx: &mut Context<'_>, membership: &Membership) {
        let now = cx.now;
        if self.health.poll_timeout().is_none_or(|at| at > now) {
            return;
        }
        let before = self.health.fitness();
        let sequence = self.health.handle_tick(now, cx.transport.peer_bytes(), |node| {
            membership.member(node).map_or_else(Neighbor::default, |it| Neighbor {
                is_alive: it.state == MemberState::Alive && membership.watches(node),
                is_remote: it.meta.zone != self.zone,
            })
        });
        self.log_verdict(now, before);
        cx.worker.fitness.set(self.health.unfit_peers().chain([(self.me, self.health.fitness())]));
        let has_checkup =
            std::mem::take(&mut self.has_new_terms) || sequence.is_multiple_of(PROBES_PER_CHECKUP);
        if has_checkup {
            self.examine(cx);
        }
        for (link, node) in cx.transport.peers().collect::<Vec<_>>() {
            // Probes ride on the failure detector's heartbeats, so other peers get none.
            let is_probed = membership.watches(node);
            if is_probed {
                let probe = self.health.probe(now, cx.worker.wall_clock.unix_ms(now), node);
                cx.transport.send_keepalive(now, node, &PeerMessage::Probe(Box::new(probe)));
            }
            if has_checkup {
                let checkup = PeerMessage::Checkup(Box::new(Checkup {
                    sequence: is_probed.then_some(sequence),
                    vitals: self.health.vitals(now),
                    findings: self.findings.clone(),
                    terms: self.terms.clone(),
                }));
                if is_probed {
                    cx.transport.send_padded(link, &checkup);
                } else {
                    cx.transport.send_keepalive(now, node, &checkup);
                }
            }
        }
    }

    /// The verdict of this node or of a peer.
    pub(in crate::node) fn fitness_of(&self, node: NodeId) -> Fitness {
        if node == self.me { self.health.fitness() } else { self.health.vitals_of(node).fitness }
    }

    /// What this node or a peer has found about itself.
    pub(in crate::node) fn findings_of(&self, now: Instant, node: NodeId) -> impl Iterator<Item = Finding> {
        let (vitals, others) = if node == self.me {
            (self.health.vitals(now), &self.findings[..])
        } else {
            (self.health.vitals_of(node), self.checkup_of(now, node).map_or(&[][..], |it| &it.findings))
        };
        vitals.finding.into_iter().chain(others.iter().copied())
    }

    fn checkup_of(&self, now: Instant, node: NodeId) -> Option<&Checkup> {
        self.peers.get(&node).filter(|(arrival, _)| now < *arrival + CHECKUP_TTL).map(|(_, checkup)| checkup)
    }

    /// Renews the findings, and logs those that are new.
    fn examine(&mut self, cx: &Context<'_>) {
        let now = cx.now;
        let heard = self.peers.keys().filter(|node| cx.transport.hears(now, **node));
        let peers: Vec<&[Term]> =
            heard.filter_map(|node| Some(&self.checkup_of(now, *node)?.terms[..])).collect();
        let mut findings = terms::compare(&self.terms, &peers);
        if now < self.changing_until {
            // A change that is on its way explains only a new difference. An older one must keep clients away.
            let is_known = |concern| self.findings.iter().any(|old| old.concern == concern);
            findings
                .retain(|it| !matches!(it.concern, Concern::Users | Concern::Keys) || is_known(it.concern));
        }
        findings.extend(self.health.clock_finding(now));
        findings.extend(self.health.loss_finding());
        findings.extend(cx.worker.lags.finding(now));
        findings.extend(&self.driver_findings);
        for new in findings.iter().filter(|new| self.findings.iter().all(|old| old.concern != new.concern)) {
            warn!(self.log, "this node needs attention; `haystackctl status` has the remedy"; "concern" => new.concern.name());
        }
        self.findings = findings;
    }

    fn log_verdict(&self, now: Instant, before: Fitness) {
        let vitals = self.health.vitals(now);
        match (vitals.fitness, vitals.finding) {
            (fitness, _) if fitness == before => {}
            (Fitness::Impaired, Some(Finding { concern, amount })) => {
                warn!(self.log, "this node is impaired, and gives its roles to others; `haystackctl status` has the remedy";
                    "concern" => concern.name(), "amount" => amount);
            }
            (_, Some(Finding { amount, .. })) => {
                info!(self.log, "this node is no longer impaired"; "leaders_return_in_s" => amount);
            }
            (_, None) => info!(self.log, "this node takes roles again"),
        }
    }
}
