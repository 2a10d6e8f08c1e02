//! Decides when to send the node's load to the coordinator.
//!
//! A busy node reports once per period, and an idle node once per minute. Changes that the coordinator may be waiting
//! for are reported at once. The reporter has no timer of its own, so it never wakes an idle node.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, ViewId};
use haystack_wire::link::LinkId;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::splitting::LoadReport;

use super::Context;
use super::cluster::Cluster;

/// The minimum time between two checks for changes.
const CHECK_INTERVAL: Duration = Duration::from_millis(150);
/// How often an unchanged report is repeated.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
/// Processor use is rounded down to a multiple of this, so that the reports of an idle node are all equal.
const PERCENT_STEP: u32 = 5;

/// Identifies a coordinator's term and the link to it. After any change, the coordinator may lack the last report.
type Recipient = (Ballot, ViewId, Option<LinkId>);

#[derive(Debug, Default)]
pub(super) struct LoadReporter {
    next_check: Instant,
    period_start: Instant,
    /// The driver's total working time, now and at `period_start`.
    busy: Duration,
    busy_before: Duration,
    processor_percent: u32,
    /// A backup counts as running until this time, which bridges the pause between two of its attempts.
    backup_until: Instant,
    /// Whether the figures may differ from those last sent.
    is_due: bool,
    sent: Option<(Recipient, LoadReport, Instant)>,
}

impl LoadReporter {
    pub(super) fn new(now: Instant) -> Self {
        Self { period_start: now, ..Self::default() }
    }

    pub(super) const fn note_busy_time(&mut self, total: Duration) {
        self.busy = total;
    }

    /// Sends a report if one is due. Returns the report instead if this node is the coordinator.
    pub(super) fn handle_timeout(&mut self, cx: &mut Context<'_>, cluster: &Cluster) -> Option<LoadReport> {
        let now = cx.now;
        if now < self.next_check {
            return None;
        }
        self.next_check = now + CHECK_INTERVAL;
        self.measure(cx, cluster.config().splits.report_period);
        let map = cluster.map().filter(|map| map.record(cluster.me()).is_some())?;
        let coordinator = cluster.coordinator()?;
        let link = cx.transport.link_to(coordinator.node);
        let recipient = (coordinator, map.directory.view, link);
        self.sent.take_if(|(to, _, at)| *to != recipient || *at + REPEAT_AFTER <= now);
        if !self.is_due && self.sent.is_some() {
            return None;
        }
        self.is_due = false;
        let report = LoadReport {
            memory_limit: cx.worker.memory_limit(),
            processor_percent: self.processor_percent,
            has_backup: now < self.backup_until,
            partitions: cx.worker.partition_reports(),
        };
        if self.sent.as_ref().is_some_and(|(_, sent, _)| *sent == report) {
            return None;
        }
        let is_local = coordinator.node == cluster.me();
        let send = |link| cx.transport.send_if_heard(now, link, &PeerMessage::Load(Box::new(report.clone())));
        self.sent = (is_local || link.is_some_and(send)).then(|| (recipient, report.clone(), now));
        is_local.then_some(report)
    }

    fn measure(&mut self, cx: &mut Context<'_>, period: Duration) {
        let elapsed = cx.now.saturating_since(self.period_start);
        if elapsed >= period {
            let percent = self.busy.saturating_sub(self.busy_before).as_nanos() * 100 / elapsed.as_nanos();
            self.processor_percent = percent.min(100) as u32 / PERCENT_STEP * PERCENT_STEP;
            self.period_start = cx.now;
            self.busy_before = self.busy;
            self.is_due = true;
            cx.worker.load.end_period(cx.now);
        }
        if cx.worker.has_backup() {
            self.is_due |= self.backup_until <= cx.now;
            self.backup_until = cx.now + 2 * period;
        }
        self.is_due |= cx.worker.survey_partitions(cx.now);
    }
}
