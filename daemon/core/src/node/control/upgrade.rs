//! Asks the coordinator to raise the feature level, when that needs no operator (docs/reference/protocol.md#feature-levels).
//!
//! Every node asks for [`Level::OLDEST`], since the coordinator may still run the previous release, which waits a
//! day for that level, or is told not to raise it. Only the coordinator asks for a later level.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::level::Level;
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::maintenance::Maintenance;
use haystack_wire::message::shared::AUTO_FINALIZE;
use slog::{Logger, info};

use super::Context;
use super::cluster::Cluster;
use super::coordinator::is_settled;
use crate::config::Config;
use crate::directory::finalizer::Finalizer;
use crate::mutation::mutated;

/// How often a request is repeated until the level has risen. It sets no timer, and runs when any other control timer fires.
const REVIEW_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Upgrade {
    finalizer: Finalizer,
    next_review: Instant,
    /// The level at the latest review.
    known: Option<Level>,
    /// The level that the latest review asked for.
    requested: Option<Level>,
    log: Logger,
}

impl Upgrade {
    pub(super) const fn new(config: &Config, log: Logger) -> Self {
        Self {
            finalizer: Finalizer::new(config.finalize_after),
            next_review: Instant::ZERO,
            known: None,
            requested: None,
            log,
        }
    }

    /// Returns the request to send to the coordinator, if one is due.
    pub(super) fn handle_timeout(&mut self, cx: &Context<'_>, cluster: &Cluster) -> Option<Maintenance> {
        if cx.now < self.next_review {
            return None;
        }
        self.next_review = cx.now + REVIEW_PERIOD;
        let current = cluster.profiles().level()?;
        if self.known.replace(current).is_some_and(|old| !old.includes(current)) {
            info!(self.log, "feature level raised"; "level" => current.number());
        }
        if current.may_hide_keys() || !cluster.config().raises_level {
            return None;
        }
        let due = if current.is_served() { self.level_due(cx, cluster) } else { Some(Level::OLDEST) };
        let previous = std::mem::replace(&mut self.requested, due.filter(|due| !current.includes(*due)));
        let level = self.requested?.number();
        if previous != self.requested {
            info!(self.log, "requesting a higher feature level"; "level" => level);
        }
        Some(Maintenance::RaiseLevel { level })
    }

    fn level_due(&mut self, cx: &Context<'_>, cluster: &Cluster) -> Option<Level> {
        // Every node keeps the record, so that a change of the coordinator does not restart the wait.
        let members = cluster.map()?.nodes.iter().filter(|record| record.state != NodeState::Gone);
        let reported = Vec::from_iter(members.map(|record| cluster.profiles().reported_by(record.info.node)));
        let level = self.finalizer.review(cx.now, &reported)?;
        // An unapplied entry could be an acknowledged change of the setting.
        let (_, directory) = cx.worker.as_coordinator().filter(|_| is_settled(cx))?;
        let is_held = directory.shared().setting(AUTO_FINALIZE) == Some(0);
        (!is_held || mutated!(cluster.config(), HoldOnLevelIgnored)).then_some(level)
    }
}
