//! Checks the wall clocks that a restore relies on. The nodes' clocks determine fencing tokens, and a majority of them
//! determines a backup's date and age.

use std::time::Duration;

use haystack_client::{AdminTarget, Connection, Error, Status};
use haystack_status::counter;
use haystack_wire::history::{CLOCK_COUNTER, MAJORITY_CLOCK_COUNTER};

use crate::clock::{now, unix_ms};
use crate::units::about_time;

/// The largest difference at which two clocks still count as agreeing.
const SKEW_MAX_MS: u64 = 60_000;

/// Clock readings in milliseconds since 1970.
pub struct Clocks {
    /// Each node's clock reading and name.
    nodes: Vec<(u64, String)>,
    /// What this host's clock lacks to that of a majority of the nodes. `None` if they disagree, or do not report it.
    correction_ms: Option<i64>,
    local: u64,
    tolerance: u64,
}

impl Clocks {
    /// Extracts the nodes' clock readings. `took` is how long collecting `statuses` took, and `local` is this host's
    /// clock reading afterwards.
    pub fn new(statuses: &[Status], local: u64, took: Duration) -> Self {
        let reading = |status: &Status| Some((counter(status, CLOCK_COUNTER)?, status.name.clone()));
        let took_ms = took.as_millis() as u64;
        let mut dates = Vec::from_iter(statuses.iter().filter_map(|it| counter(it, MAJORITY_CLOCK_COUNTER)));
        dates.sort_unstable();
        // The date was read at some time during the request. A local clock that fits it needs no correction.
        let correction_ms = dates
            .get(dates.len() / 2)
            .map(|date| local.clamp(*date, date.saturating_add(took_ms)).wrapping_sub(local).cast_signed());
        let nodes = statuses.iter().filter_map(reading).collect();
        Self { nodes, correction_ms, local, tolerance: SKEW_MAX_MS + took_ms }
    }

    /// Asks any node.
    pub(crate) fn ask(connection: &mut Connection) -> Result<Self, Error> {
        let asked = now();
        let statuses = [connection.status_of(AdminTarget::Any)?];
        Ok(Self::new(&statuses, unix_ms(), now() - asked))
    }

    /// The present date by a majority of the nodes if that is known, and otherwise by this host.
    pub(crate) fn unix_ms(&self) -> u64 {
        unix_ms().saturating_add_signed(self.correction_ms.unwrap_or(0))
    }

    /// Returns a message if a node's clock is behind another node, this host or the backup's creation time. Such a node
    /// could reissue old fencing tokens.
    pub fn slow_node(&self, created_ms: u64) -> Option<String> {
        let ((slowest, name), (fastest, other)) = self.nodes.iter().min().zip(self.nodes.iter().max())?;
        let other = format!("that of {other}");
        let references =
            [(*fastest, &*other), (self.local, "this host's"), (created_ms, "the backup's date")];
        references.into_iter().find_map(|(time, reference)| {
            Some(format!(
                "the clock of {name} is {} behind {reference}",
                self.excess(time.saturating_sub(*slowest))?
            ))
        })
    }

    /// Returns a message if this host's clock disagrees with the clock of every node.
    pub fn local_skew(&self) -> Option<String> {
        let (skew, name) = self.nodes.iter().map(|(time, name)| (time.abs_diff(self.local), name)).min()?;
        Some(format!("the clocks of this host and of {name} differ by {}", self.excess(skew)?))
    }

    /// Returns the reason if the clocks make the age of a backup with this date unreliable.
    pub(crate) fn doubtful_age(&self, created_ms: u64) -> Option<String> {
        let skew = match self.correction_ms {
            Some(correction) => self
                .excess(correction.unsigned_abs())
                .map(|skew| format!("the clocks of this host and of the cluster differ by {skew}")),
            None => self.local_skew(),
        };
        let ahead =
            created_ms.saturating_sub(self.local.saturating_add_signed(self.correction_ms.unwrap_or(0)));
        skew.or_else(|| Some(format!("it is dated {} in the future", self.excess(ahead)?)))
    }

    fn excess(&self, skew_ms: u64) -> Option<String> {
        (skew_ms > self.tolerance).then(|| about_time(Duration::from_millis(skew_ms)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::status_of;

    #[test]
    fn clock_skew_messages_name_the_node_that_is_behind() {
        let check = |minutes: [u64; 4]| {
            let [n1, n2, local, created] = minutes.map(|minutes| minutes * 60_000);
            let mut statuses = [status_of(1), status_of(2), status_of(3)];
            statuses[0].counters.push((CLOCK_COUNTER.to_owned(), n1));
            statuses[1].counters.push((CLOCK_COUNTER.to_owned(), n2));
            let clocks = Clocks::new(&statuses, local, Duration::ZERO);
            (clocks.slow_node(created).unwrap_or_default(), clocks.doubtful_age(0).is_some())
        };
        assert_eq!(check([50, 51, 50, 0]), (String::new(), false));
        assert_eq!(check([50, 40, 50, 0]), ("the clock of n2 is 10 min behind that of n1".into(), false));
        assert_eq!(check([40, 40, 50, 0]), ("the clock of n1 is 10 min behind this host's".into(), true));
        assert_eq!(
            check([40, 40, 40, 50]),
            ("the clock of n1 is 10 min behind the backup's date".into(), false)
        );
        assert_eq!(check([50, 50, 40, 0]), (String::new(), true));
    }

    #[test]
    fn a_majority_of_the_nodes_corrects_this_hosts_clock_or_puts_the_age_in_doubt() {
        // This host is that of n1, so those two clocks always agree.
        let check = |local: u64, created: u64| {
            let mut statuses = [status_of(1)];
            statuses[0].counters.push((CLOCK_COUNTER.to_owned(), local));
            statuses[0].counters.push((MAJORITY_CLOCK_COUNTER.to_owned(), 600_000));
            let clocks = Clocks::new(&statuses, local, Duration::from_millis(10));
            (clocks.correction_ms.unwrap(), clocks.doubtful_age(created).unwrap_or_default())
        };
        assert_eq!(check(600_005, 0), (0, String::new()));
        assert_eq!(check(630_010, 0), (-30_000, String::new()));
        assert_eq!(check(570_000, 0), (30_000, String::new()));
        assert_eq!(check(0, 0).1, "the clocks of this host and of the cluster differ by 10 min");
        assert_eq!(check(600_000, 1_200_000).1, "it is dated 10 min in the future");
    }
}
