//! A node's counters and histograms. Every reason for dropping a message has a counter.

use std::time::Duration;

pub use haystack_instrument::{Counter, counters};

/// A histogram of durations with fixed buckets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Durations {
    /// The non-cumulative count for each of [`Durations::BOUNDS_US`], then the overflow bucket.
    pub counts: [u64; Durations::BOUNDS_US.len() + 1],
    /// The sum of all samples.
    pub sum: Duration,
}

impl Durations {
    /// The buckets' upper bounds in microseconds. They range from less than a LAN round trip to longer than a client's
    /// timeout.
    pub const BOUNDS_US: [u64; 16] = [
        50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
        2_500_000, 10_000_000,
    ];

    /// Records a sample.
    pub fn note(&mut self, took: Duration) {
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        // A linear search is fastest, since most samples are short under load.
        let at = Self::BOUNDS_US.iter().take_while(|bound| nanos > *bound * 1000).count();
        self.counts[at] += 1;
        self.sum = self.sum.saturating_add(took);
    }
}

counters! {
    /// Counters of what a node does itself.
    pub struct Stats;

    /// Peer messages that could not be decoded.
    drop_malformed,
    /// Messages that only a peer may send, on a client's link.
    drop_not_a_peer,
    /// Messages for a group that this node has no replica of.
    drop_no_group,
    /// Messages from another view or from a non-replica.
    drop_stranger,
    /// Replication messages dropped by a full link; they are retransmitted.
    drop_backpressure,
    /// Messages to a process without a link.
    drop_no_link,
    /// Replies dropped by a full client link; the client retries.
    drop_reply,
    /// Client messages beyond the work budget of one loop iteration; the client retries.
    drop_excess,
    /// Gossip received while this process belongs to no cluster.
    drop_no_cluster,
    /// Requests received from clients.
    requests,
    /// Requests forwarded to a leader.
    forwarded,
    /// Forwarded reads that their forwarder's vote has confirmed.
    reads_voted,
    /// Bytes of partition maps and map deltas sent to peers that pulled them.
    map_bytes_sent,
    /// Writes refused because they would exceed the memory limit of a replica's node.
    writes_refused_full,
    /// Writes refused, and replication messages dropped, because a disk is full or behind.
    disk_backpressure,
    /// Replicas that were discarded because their state differed from the majority's.
    replicas_diverged,
    /// Comparisons in which the replicas differed and no state had a majority.
    digest_disagreements,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_is_counted_in_the_first_bucket_whose_bound_it_does_not_exceed() {
        let mut durations = Durations::default();
        for micros in [0, 50, 51, 10_000_000, 10_000_001] {
            durations.note(Duration::from_micros(micros));
        }
        assert_eq!((durations.counts[0], durations.counts[1]), (2, 1));
        assert_eq!((durations.counts[15], durations.counts[16]), (1, 1));
        assert_eq!(durations.sum, Duration::from_micros(20_000_102));
    }
}
