//! Checks the wall clocks that a restore relies on. The nodes' clocks determine fencing tokens, and this host's clock
//! determines the backup's age.

use std::time::Duration;

use haystack_client::Status;
use haystack_status::counter;
use haystack_wire::history::CLOCK_COUNTER;

use crate::units::about_time;

/// The largest difference at which two clocks still count as agreeing.
pub(super) const SKEW_MAX_MS: u64 = 60_000;

/// Clock readings in milliseconds since 1970.
pub struct Clocks<'a> {
    /// Each node's clock reading and name.
    nodes: Vec<(u64, &'a str)>,
    local: u64,
    tolerance: u64,
}

impl<'a> Clocks<'a> {
    /// Extracts the nodes' clock readings. `took` is how long collecting `statuses` took, and `local` is this host's
    /// clock reading afterwards.
    pub fn new(statuses: &'a [Status], local: u64, took: Duration) -> Self {
        let reading = |status: &'a Status| Some((counter(status, CLOCK_COUNTER)?, status.name.as_str()));
        let tolerance = SKEW_MAX_MS + took.as_millis() as u64;
        Self { nodes: statuses.iter().filter_map(reading).collect(), local, tolerance }
    }

    /// Returns a message if a node's clock is behind another node, this host or the backup's creation time. Such a node
    /// could reissue old fencing tokens.
    pub fn slow_node(&self, created_ms: u64) -> Option<String> {
        let (&(slowest, name), &(fastest, other)) = self.nodes.iter().min().zip(self.nodes.iter().max())?;
        let other = format!("that of {other}");
        let references = [(fastest, &*other), (self.local, "this host's"), (created_ms, "the backup's date")];
        references.into_iter().find_map(|(time, reference)| {
            Some(format!(
                "the clock of {name} is {} behind {reference}",
                self.excess(time.saturating_sub(slowest))?
            ))
        })
    }

    /// Returns a message if this host's clock disagrees with the clock of every node.
    pub fn local_skew(&self) -> Option<String> {
        let (skew, name) = self.nodes.iter().map(|(time, name)| (time.abs_diff(self.local), name)).min()?;
        Some(format!("the clocks of this host and of {name} differ by {}", self.excess(skew)?))
    }

    /// Returns an error message if clock skew makes the backup's age, which `--drop-expired` depends on, unreliable.
    pub fn doubtful_age(&self) -> Option<String> {
        let skew = self.local_skew()?;
        Some(format!("its age is unknown, as {skew}. Correct the wrong clock, or omit --drop-expired"))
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
            (clocks.slow_node(created).unwrap_or_default(), clocks.doubtful_age().is_some())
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
}
