//! Lets a task outwait bulk work that holds its keys, as [units](super::executor) do.

use std::time::Duration;

use haystack_client_core::data::{Answer, Request};
use haystack_wire::Instant;
use haystack_wire::ids::Slot;
use haystack_wire::message::data::Response;

use super::backend::{Failure, Outcome};
use super::task::{Call, Io};

/// The longest time for which a command waits for bulk work.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(150);

#[derive(Clone, Copy, Debug)]
pub(super) struct BulkWait {
    until: Instant,
}

impl BulkWait {
    pub(super) fn begin(io: &Io) -> Self {
        Self { until: io.read().now + WAIT_MAX }
    }

    /// Whether requests to these partitions, which have failed in this way, should be made again. They must have had no
    /// effect, all leaders must answer, and one must report a renewable latch or a large commit that is making progress.
    pub(super) async fn excuses(self, io: &Io, failure: &Failure, slots: &[Slot]) -> bool {
        if !matches!(failure, Failure::Unavailable(_)) || self.until <= io.read().now {
            return false;
        }
        let mut is_active = false;
        for slot in slots {
            let Ok(Answer::Response(Response::Progress(has_progress))) = io.call(Call::Inquire(*slot)).await
            else {
                return false;
            };
            is_active |= has_progress;
        }
        is_active
    }

    /// Makes a request to the partition of a slot, and repeats it while that is [excused](Self::excuses).
    pub(super) async fn call(self, io: &Io, slot: Slot, request: Request) -> Outcome {
        loop {
            match io.call(Call::Request(request.clone())).await {
                Err(failure) if self.excuses(io, &failure, &[slot]).await => {}
                outcome => return outcome,
            }
        }
    }
}
