//! The measurements of a run.

/// Durations, in nanoseconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Samples(Vec<u64>);

impl Samples {
    pub(super) fn add(&mut self, span: u64) {
        self.0.push(span);
    }

    /// The number of samples.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// The nearest-rank percentile in seconds, or `None` without samples.
    pub(crate) fn percentile(&self, percent: usize) -> Option<f64> {
        let mut sorted = self.0.clone();
        sorted.sort_unstable();
        let at = (sorted.len() * percent).div_ceil(100).max(1) - 1;
        sorted.get(at).map(|span| *span as f64 / 1e9)
    }
}

/// The measurements of one run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outcome {
    /// Simulated seconds that were measured.
    pub(crate) seconds: f64,
    /// The cluster size.
    pub(crate) nodes: usize,
    /// The time from a crash until each node suspects it.
    pub(crate) suspected: Samples,
    /// The time from a crash until the first node suspects it.
    pub(crate) first: Samples,
    /// The time from a crash until each node declares the peer dead.
    pub(crate) dead: Samples,
    /// Crashed processes that some node did not suspect (failure detector) or did not believe to be dead (gossip)
    /// before the host returned.
    pub(crate) missed: u64,
    /// Suspicions of live processes, counted per suspecting node.
    pub(crate) false_suspicions: u64,
    /// False suspicions in the last quarter of the run, when timeouts have adapted.
    pub(crate) late_suspicions: u64,
    /// Live processes declared dead, counted per declaring node.
    pub(crate) false_deaths: u64,
    /// The first few false deaths: time in seconds, declaring host and affected host.
    pub(crate) deaths: Vec<(f64, usize, usize)>,
    /// The time from a one-way cut until the sender detects it.
    pub(crate) one_way: Samples,
    /// One-way cuts that were reported falsely, for example during a loss burst.
    pub(crate) false_one_way: u64,
    /// Reported conflicts of names or IDs. Any such report is false.
    pub(crate) conflicts: u64,
    /// Messages sent, by all nodes.
    pub(crate) messages: u64,
    /// Bytes sent, by all nodes, IP and UDP headers included.
    pub(crate) bytes: u64,
    /// Messages sent by the busiest node.
    pub(crate) busiest: u64,
    /// Seconds from the first start until every node knew every other (SWIM only).
    pub(crate) converged: f64,
}

impl Outcome {
    /// Converts a count to a rate per node and second.
    pub(crate) fn per_node_second(&self, count: u64) -> f64 {
        count as f64 / self.nodes as f64 / self.seconds
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let mut samples = Samples::default();
        assert_eq!(samples.percentile(50), None);
        (1..=20).rev().for_each(|second| samples.add(second * 1_000_000_000));
        assert_eq!(samples.percentile(50), Some(10.0));
        assert_eq!(samples.percentile(95), Some(19.0));
        assert_eq!((samples.percentile(100), samples.percentile(0)), (Some(20.0), Some(1.0)));
    }
}
