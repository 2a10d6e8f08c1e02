//! Takes the units that other gateways have forwarded, and reports on them (docs/internals/redis.md#forwarding).

use std::collections::VecDeque;

use bytes::Bytes;
use haystack_commands::protocol::Limit;
use haystack_commands::script::Hash;
use haystack_instrument::mutate;
use haystack_wire::message::forward::Forwarded;

use super::Executor;
use crate::cache::Cache;
use crate::execution::backend::{Backend, Failure};
use crate::execution::payload::unpack;
use crate::execution::report::{Decline, Report};
use crate::execution::unit::{Remote, Route, Unit};

#[derive(Debug, Default)]
pub(crate) struct RemoteUnits {
    /// The number of units that run here for other gateways.
    pub(crate) count: usize,
    /// The scripts that those have sent.
    pub(super) sources: Cache<Hash, Bytes>,
    /// The handles of ended units, and their reports.
    pub(crate) reports: VecDeque<(u64, Option<Bytes>)>,
}

impl Executor {
    pub(crate) fn handle_forwarded(
        &mut self,
        backend: &mut Backend,
        Forwarded { handle, number, payload, .. }: Forwarded,
    ) {
        let owner = self.next_owner(backend);
        let reason = match unpack(backend.now, owner, &payload, &mut self.remote_units.sources) {
            Err(reason) => reason,
            Ok((_, terms)) if !backend.forwards() || terms.redelivers != backend.redelivers => {
                Decline::Incompatible
            }
            // One of the daemons has not read the new setting yet.
            Ok((_, terms)) if terms.classes != backend.audience.classes() => Decline::Other,
            Ok((unit, terms)) => {
                mutate!(backend, WatchForwarded => let unit = super::mutations::without_watches(unit));
                self.remote_units.count += 1;
                let remote =
                    Remote { handle, number, terms, report: None, has_receipt: false, decline: None };
                return self.submit(backend, Unit { route: Route::Remote(Box::new(remote)), ..unit });
            }
        };
        self.remote_units.reports.push_back((handle, Some(Report::Declined(reason).encode())));
    }
}

impl RemoteUnits {
    /// Reports the end of a remote unit. Whatever this says without a receipt is final, because no other executor has
    /// the unit, and this one has no commit for it in flight.
    pub(super) fn report(&mut self, remote: &Remote, failure: Option<Failure>) {
        let declined = |reason| Some(Report::Declined(reason).encode());
        let report = match (remote.decline, failure) {
            (Some(reason), _) => declined(reason),
            (_, None) => remote.report.clone(),
            // The leader fences the unit's number, which tells the origin the outcome.
            (_, Some(Failure::Uncertain(_))) => None,
            (_, Some(Failure::Unavailable(reason))) => Some(Report::Unavailable(reason).encode()),
            (_, Some(Failure::Unmergeable)) => Some(Report::Unmergeable.encode()),
            // The receipt may be what exceeded one of these limits.
            (_, Some(Failure::Refused(error)))
                if !matches!(error.limit, Limit::StoreFull | Limit::DataSize) =>
            {
                Some(Report::Refused(error).encode())
            }
            (_, Some(_)) => declined(Decline::Other),
        };
        self.count -= 1;
        self.reports.push_back((remote.handle, report));
    }
}
