//! Ties an optimistic transaction's commit to the numbers of its remote units (daemon/store/src/machine/receipts.rs).

use std::collections::BTreeSet;

use haystack_commands::pubsub::{Publication, posting_database};
use haystack_instrument::mutate;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::data::{Action, Op, Transaction};
use haystack_wire::message::forward::Receipt;

use super::{Context, Progress, Txn};
use crate::execution::audience::Posted;
use crate::execution::payload::FORWARDED_BYTES_MAX;
use crate::execution::report::{Decline, Report, Results, with_position};
use crate::execution::unit::{Done, Remote, Route, Unit};

/// The bytes of all reports in one commit.
const REPORTS_BYTES_MAX: usize = 1 << 20;

impl Txn {
    /// Writes the reports for the finished evaluation. Returns false if a unit must be declined instead.
    pub(super) fn write_reports(&mut self, cx: &Context<'_>) -> bool {
        if self.units.iter().all(|unit| unit.remote().is_none()) {
            return true;
        }
        let spans = self.inputs.spans_partitions(cx.backend);
        let evaluation = &self.evaluation;
        let mut bytes = 0;
        let lengths = evaluation.queue_lengths();
        // A script can use the keys that the transaction's other scripts have declared, without missing them.
        let declared = self.units.iter().flat_map(|unit| unit.calls()).flat_map(|call| &call.keys);
        let anchor = self.units.iter().find_map(|unit| cx.backend.partition(&unit.remote()?.terms.anchor));
        let reachable = self.inputs.discovered.iter().chain(declared).take_while(|_| spans);
        let outside: BTreeSet<_> =
            reachable.filter(|key| cx.backend.partition(key) != anchor).cloned().collect();
        let publications = &evaluation.buffer.outbox.publications;
        let posts_to = posting_database(publications, self.inputs.needs.keys());
        for (at, unit) in self.units.iter_mut().enumerate() {
            let Some(remote) = unit.remote() else { continue };
            let mut written = None;
            let mut decline = remote.decline;
            // An attempt that will be parked has done nothing, and keeps its number for a later commit.
            if let Some(Ok(done)) = evaluation.results.get(at).filter(|_| !unit.must_park()) {
                let [first, end] =
                    [at, at + 1].map(|it| evaluation.publishers.partition_point(|unit| *unit < it));
                let own = || publications[first..end].iter().map(|(_, publication)| publication);
                let has_written = evaluation.writers.binary_search(&at).is_ok();
                let findings = unit.attempt().map(|attempt| attempt.progress.read().findings.clone());
                let report = Report::Done(Box::new(Results {
                    replies: match done {
                        Done::Replies(replies) if findings.is_none() => Some(replies.clone()),
                        Done::Aborted => None,
                        _ => Some(Vec::new()),
                    },
                    posted: posts_to.filter(|_| first < end).map(|database| Posted::new(database, own())),
                    position: None,
                    findings,
                    has_written,
                    lookups: evaluation.lookups.get(at).copied().unwrap_or_default(),
                    lengths: if has_written && remote.terms.wants_lengths {
                        lengths.clone()
                    } else {
                        Vec::new()
                    },
                    busy_keys: if spans { unit.contention.busy_keys } else { 0 },
                }))
                .encode();
                bytes += report.len();
                if first < end && !remote.terms.may_publish {
                    decline = Some(Decline::Publishes);
                } else if !(remote.terms.has_announced && cx.backend.audience.knows_remote)
                    && unit.calls().next().is_some()
                    && own().any(|it| matches!(it, Publication::Message(_)))
                {
                    decline = Some(Decline::Counts);
                } else if !remote.terms.may_stray
                    && unit.calls().next().is_some()
                    && !outside.is_empty()
                    && !outside.is_subset(&unit.calls().flat_map(|call| call.keys.iter().cloned()).collect())
                {
                    // If the origin has given up, it lets the connection's next commands run in those partitions.
                    decline = Some(Decline::Spans);
                } else if report.len() > FORWARDED_BYTES_MAX || bytes > REPORTS_BYTES_MAX {
                    decline = Some(Decline::Other);
                }
                written = Some(report);
            }
            if let Route::Remote(remote) = &mut unit.route {
                remote.report = written;
                remote.has_receipt = false;
                remote.decline = decline;
            }
        }
        reported(&mut self.units).all(|remote| remote.decline.is_none())
    }

    /// Tells the origins where the applied commit has posted its messages.
    pub(super) fn position_reports(&mut self, index: LogIndex) {
        if !self.evaluation.publishers.is_empty() {
            reported(&mut self.units)
                .for_each(|it| it.report = it.report.as_ref().map(|report| with_position(report, index)));
        }
    }

    /// Ends a transaction whose commit has failed because the receipts with these indexes were fenced.
    pub(super) fn on_fenced(&mut self, indexes: &[usize]) -> Progress {
        for (index, remote) in (0..).zip(reported(&mut self.units)) {
            remote.decline = indexes.contains(&index).then_some(Decline::Other);
        }
        self.abandon()
    }
}

fn reported(units: &mut [Unit]) -> impl Iterator<Item = &mut Remote> {
    units.iter_mut().filter_map(|unit| match &mut unit.route {
        Route::Remote(remote) if remote.report.is_some() => Some(&mut **remote),
        _ => None,
    })
}

/// The receipts for a commit, which this makes their partition decide. Returns `None` if that partition cannot.
pub(super) fn receipts(
    units: &mut [Unit],
    cx: &Context<'_>,
    transaction: &mut Transaction,
) -> Option<Vec<Receipt>> {
    // A commit that changes nothing may apply any number of times.
    let first = reported(units).next().filter(|_| !transaction.then.is_empty());
    let Some(anchor) = first.map(|remote| remote.terms.anchor.clone()) else {
        return Some(Vec::new());
    };
    let is_primary = |transaction: &Transaction| {
        transaction.primary().and_then(|(key, _)| cx.backend.partition(key)) == cx.backend.partition(&anchor)
    };
    // The highest slot decides. A post must stay in that partition, so its transaction cannot be extended.
    if !is_primary(transaction) && transaction.post().is_none() {
        transaction.then.push(Op { key: anchor.clone(), action: Action::Inspect });
    }
    if !is_primary(transaction) {
        reported(units).for_each(|remote| remote.decline = Some(Decline::Spans));
        return None;
    }
    reported(units).for_each(|remote| remote.has_receipt = true);
    mutate!(cx.backend, ReceiptOmitted => return Some(Vec::new()));
    reported(units)
        .map(|remote| Some(Receipt { number: remote.number, reply: remote.report.clone()? }))
        .collect()
}
