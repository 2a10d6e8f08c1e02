//! Takes the units that other gateways have forwarded, and reports on them (docs/internals/forwarding.md).

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::message::forward::Forwarded;

use super::Executor;
use crate::execution::backend::{Backend, Failure};
use crate::execution::parcel::unpack;
use crate::execution::report::{Decline, Report};
use crate::execution::unit::{Remote, Unit};
use crate::protocol::limit::Limit;

impl Executor {
    pub(crate) fn handle_forwarded(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        Forwarded { handle, number, payload, .. }: Forwarded,
    ) {
        let unpacked =
            unpack(now, self.next_owner(), &payload, &mut self.sources).and_then(|(unit, terms)| {
                if backend.forwards && terms.redelivers == backend.redelivers {
                    Ok((unit, terms))
                } else {
                    Err(Decline::Incompatible)
                }
            });
        match unpacked {
            Ok((unit, terms)) => {
                self.remote_units += 1;
                let remote = Remote { handle, number, terms, report: None, decline: None };
                self.submit(now, backend, Unit { remote: Some(Box::new(remote)), ..unit });
            }
            Err(reason) => self.reports.push_back((handle, Some(Report::Declined(reason).encode()))),
        }
    }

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
                if !matches!(error.limit, Limit::StoreFull | Limit::DataSize | Limit::FeatureLevel) =>
            {
                Some(Report::Refused(error).encode())
            }
            (_, Some(_)) => declined(Decline::Other),
        };
        self.remote_units -= 1;
        self.reports.push_back((remote.handle, report));
    }

    pub(crate) fn poll_report(&mut self) -> Option<(u64, Option<Bytes>)> {
        self.reports.pop_front()
    }

    pub(crate) const fn has_remote_units(&self) -> bool {
        self.remote_units > 0
    }
}
