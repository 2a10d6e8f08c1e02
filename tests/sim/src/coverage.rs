//! Counts how often runs reach rare states, to reveal untested code paths.

use std::collections::BTreeMap;
use std::fmt;

/// The counters that whole-cluster runs are not expected to reach, by component.
const UNREACHABLE: [(&str, &[&str]); 12] = [
    // Only a buggy peer can trigger these drops, because corrupted and forged datagrams are rejected earlier.
    ("broadcast", &["drop_implausible", "drop_misrouted", "drop_stranger"]),
    // A leader sends entries only to followers that have promised, starting at their decided index.
    ("broadcast", &["drop_unpromised", "drop_sync_below_decided"]),
    // The staging limit exceeds the size of any retained log.
    ("broadcast", &["drop_stage_full"]),
    ("election", &["drop_bad_ballot", "drop_not_replica", "drop_unknown_nonce"]),
    ("node", &["drop_malformed", "drop_not_a_peer", "drop_reply"]),
    ("store", &["malformed", "overrun", "wrong_group"]),
    ("client", &["malformed", "foreign_maps", "blocked", "busy"]),
    ("link", &["drop_conflict", "drop_malformed", "violations"]),
    ("client.link", &["drop_conflict", "drop_malformed", "violations"]),
    // The simulated clusters are too small to reach these limits, and their daemons always accept handshakes. The link
    // tests cover these counters.
    (
        "link",
        &[
            "drop_assembly_full",
            "drop_gossip_full",
            "drop_links_full",
            "drop_not_accepting",
            "drop_outbox_full",
            "half_open_full",
        ],
    ),
    ("client.link", &["drop_assembly_full", "drop_outbox_full", "would_block"]),
    // Clients never accept handshakes, and send only requests.
    (
        "client.link",
        &[
            "drop_gone",
            "drop_gossip_full",
            "drop_links_full",
            "drop_not_accepting",
            "drop_outdated_handshake",
            "drop_simultaneous",
            "fair_loss_dropped",
            "fair_loss_in",
            "fair_loss_out",
            "gossip_in",
            "gossip_out",
            "half_open",
            "half_open_expired",
            "half_open_full",
            "reset_out",
            "reset_suppressed",
            "retry_out",
            "version_mismatch",
            "welcome_out",
        ],
    ),
];

/// Counters by component and name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    counts: BTreeMap<(&'static str, &'static str), u64>,
    /// For each counter, the number of runs in which it was nonzero.
    runs: BTreeMap<(&'static str, &'static str), u64>,
}

impl Coverage {
    /// Adds to a counter.
    pub fn add(&mut self, part: &'static str, name: &'static str, count: u64) {
        *self.counts.entry((part, name)).or_default() += count;
    }

    /// Adds several counters of one component.
    pub fn add_all<C: Into<(&'static str, u64)>>(
        &mut self,
        part: &'static str,
        counters: impl Iterator<Item = C>,
    ) {
        counters.map(Into::into).for_each(|(name, count)| self.add(part, name, count));
    }

    /// A counter's value.
    pub fn get(&self, part: &str, name: &str) -> u64 {
        let found = self.counts.iter().find(|((of, called), _)| *of == part && *called == name);
        found.map_or(0, |(_, count)| *count)
    }

    /// Finishes a run by incrementing the run count of every nonzero counter.
    pub fn end_run(&mut self) {
        for (key, count) in &self.counts {
            *self.runs.entry(*key).or_default() += u64::from(*count > 0);
        }
    }

    /// Adds the counters of other runs.
    pub fn merge(&mut self, other: &Self) {
        for (key, count) in &other.counts {
            *self.counts.entry(*key).or_default() += count;
        }
        for (key, runs) in &other.runs {
            *self.runs.entry(*key).or_default() += runs;
        }
    }

    /// The counters that should be reachable but are still zero.
    pub fn never(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let beyond = |part, name| UNREACHABLE.iter().any(|(of, names)| *of == part && names.contains(&name));
        let zeros = self.counts.iter().filter(|(_, count)| **count == 0).map(|(key, _)| *key);
        zeros.filter(move |(part, name)| !beyond(*part, *name))
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut part = "";
        for ((of, name), count) in &self.counts {
            if *of != part {
                part = of;
                writeln!(f, "{part}")?;
            }
            let runs = self.runs.get(&(*of, *name)).copied().unwrap_or_default();
            writeln!(f, "  {name:<34} {count:>14} in {runs} runs")?;
        }
        Ok(())
    }
}
