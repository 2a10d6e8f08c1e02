//! The history of the jobs in a consumer group.

use crate::check::{Check, ensure};
use crate::redis::call::Call;

#[derive(Debug)]
pub(in crate::redis) struct Job {
    pub(in crate::redis) add: Call,
    /// The calls that returned the job, each with whether it asked for new entries.
    pub(in crate::redis) deliveries: Vec<(Call, bool)>,
    /// Its `XACK` calls, each with whether it reported the job as pending.
    pub(in crate::redis) acks: Vec<(Call, bool)>,
}

#[derive(Debug, Default)]
pub(in crate::redis) struct History {
    pub(in crate::redis) jobs: Vec<Job>,
    /// How many new entries the reads whose replies are still missing may have taken.
    pub(in crate::redis) unreported_max: usize,
}

impl Job {
    pub(in crate::redis) fn check(&self, number: usize) -> Check {
        let is_late = |(delivery, _): &(Call, bool)| {
            self.acks.iter().any(|(ack, _)| ack.is_acknowledged() && ack.precedes(*delivery))
        };
        ensure!(!self.deliveries.iter().any(is_late), Queue, "job {number} came after its XACK: {self:?}");
        let is_repeated = |calls: &[(Call, bool)]| calls.iter().filter(|(_, counts)| *counts).count() > 1;
        ensure!(!is_repeated(&self.deliveries), Queue, "job {number} was new twice: {self:?}");
        ensure!(!is_repeated(&self.acks), Queue, "job {number} was pending for two XACKs: {self:?}");
        Ok(())
    }
}
