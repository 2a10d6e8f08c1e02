//! Explains how daemon failures affect the partitions of a local cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use haystack_wire::ids::NodeId;
use haystack_wire::message::directory::PartitionMap;

/// Replica placement. Its text form is `EPOCH DIRECTORY COUNT:REPLICAS ...`, with comma-separated short node IDs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Replicas {
    /// The partition map's epoch. The report with the highest epoch wins.
    pub(crate) epoch: u64,
    directory: Vec<String>,
    /// Sets of replicas, with how many partitions each has.
    partitions: BTreeMap<Vec<String>, usize>,
}

/// Partition counts by quorum state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Count {
    all: usize,
    /// Partitions that have lost their quorum.
    lost: usize,
    /// Partitions that would lose their quorum with one more failure.
    last: usize,
}

/// Returns whether a majority of `replicas` is running, and whether one more failure would end that majority.
fn stands(replicas: &[String], running: &BTreeSet<&str>) -> (bool, bool) {
    let live = replicas.iter().filter(|name| running.contains(name.as_str())).count();
    let lasts = |live: usize| live * 2 > replicas.len();
    (lasts(live), lasts(live) && !lasts(live - 1))
}

impl Replicas {
    pub(crate) fn of(map: &PartitionMap) -> Self {
        // Use IDs, since a restarted daemon keeps its name even if it has lost its data.
        let names = |nodes: &[NodeId]| {
            let mut names: Vec<String> = nodes.iter().map(NodeId::short).collect();
            names.sort_unstable();
            names
        };
        let mut partitions = BTreeMap::new();
        for partition in &map.partitions {
            *partitions.entry(names(&partition.replicas)).or_default() += 1;
        }
        Self { epoch: map.epoch.0, directory: names(&map.directory.replicas), partitions }
    }

    fn count(&self, running: &BTreeSet<&str>) -> Count {
        let mut count = Count { all: 0, lost: 0, last: 0 };
        for (replicas, partitions) in &self.partitions {
            let (served, last) = stands(replicas, running);
            count.all += partitions;
            count.lost += if served { 0 } else { *partitions };
            count.last += if last { *partitions } else { 0 };
        }
        count
    }

    /// Whether every replica is on one of the `running` daemons.
    pub(crate) fn are_all_in(&self, running: &BTreeSet<&str>) -> bool {
        let mut replicas = self.directory.iter().chain(self.partitions.keys().flatten());
        replicas.all(|process| running.contains(process.as_str()))
    }

    /// Describes availability when only these durable daemons run.
    pub(crate) fn availability(&self, running: &BTreeSet<&str>) -> String {
        match self.count(running) {
            Count { lost: 0, .. } => "all partitions are available".to_owned(),
            Count { all, lost, .. } => {
                format!(
                    "{lost} of {all} partitions are unavailable until a majority of their replicas is back"
                )
            }
        }
    }

    /// Describes the data that survives when only these daemons run.
    pub(crate) fn outlook(&self, running: &BTreeSet<&str>) -> String {
        let Count { all, lost, last } = self.count(running);
        let (directory, _) = stands(&self.directory, running);
        let end = "Run `haystackctl recover` to continue from the surviving replicas";
        let risk = format!(
            "{last} of {all} partitions have a bare majority; another failure before they are repaired can lose \
             their data"
        );
        if lost > 0 {
            let rest = if last > 0 { format!("; {risk}") } else { String::new() };
            format!(
                "DATA MAY BE LOST: {lost} of {all} partitions have no majority of their replicas left and refuse \
                 writes{rest}. {end}"
            )
        } else if !directory {
            format!(
                "no data is lost yet, but the directory has no majority left, so repairs have stopped. {end}"
            )
        } else if last > 0 {
            format!("no data is lost and the cluster is available, but {risk}")
        } else {
            "no data is lost and the cluster is available; it can tolerate another failure".to_owned()
        }
    }
}

impl fmt::Display for Replicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.epoch, self.directory.join(","))?;
        self.partitions.iter().try_for_each(|(names, count)| write!(f, " {count}:{}", names.join(",")))
    }
}

impl FromStr for Replicas {
    type Err = ();
    fn from_str(text: &str) -> Result<Self, ()> {
        let names = |list: &str| list.split(',').map(str::to_owned).collect::<Vec<_>>();
        let mut words = text.split(' ');
        let epoch = words.next().and_then(|epoch| epoch.parse().ok()).ok_or(())?;
        let directory = names(words.next().ok_or(())?);
        let set = |word: &str| {
            let (count, list) = word.split_once(':')?;
            Some((names(list), count.parse().ok()?))
        };
        let partitions = words.map(set).collect::<Option<_>>().ok_or(())?;
        Ok(Self { epoch, directory, partitions })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outlook(text: &str, running: &[&str]) -> String {
        text.parse::<Replicas>().unwrap().outlook(&running.iter().copied().collect())
    }

    #[test]
    fn replica_placement_round_trips() {
        let text = "7 n1,n2,n3 5:n1,n2,n3 3:n2,n3,n4";
        assert_eq!(text.parse::<Replicas>().unwrap().to_string(), text);
        assert_eq!("7 n1 x:n2".parse::<Replicas>(), Err(()));
        assert_eq!("n1 1:n2".parse::<Replicas>(), Err(()));
    }

    #[test]
    fn outlook_counts_partitions_with_a_lost_or_bare_majority_as_daemons_fail() {
        let five = "1 n1,n2,n3,n4,n5 2:n1,n2,n3 2:n2,n3,n4 4:n3,n4,n5";
        let one = outlook(five, &["n1", "n2", "n3", "n4"]);
        assert!(
            one.starts_with("no data is lost") && one.contains("4 of 8 partitions have a bare majority"),
            "{one}"
        );
        let two = outlook(five, &["n1", "n2", "n3"]);
        assert!(two.starts_with("DATA MAY BE LOST: 4 of 8 partitions have no majority"), "{two}");
        assert!(two.contains("2 of 8 partitions have a bare majority"), "{two}");
        let wide = "1 n1,n2,n3,n4,n5 8:n1,n2,n3,n4,n5";
        assert!(outlook(wide, &["n1", "n2", "n3", "n4"]).contains("tolerate another failure"));
        let two = outlook(wide, &["n1", "n2", "n3"]);
        assert!(
            two.starts_with("no data is lost") && two.contains("8 of 8 partitions have a bare majority"),
            "{two}"
        );
        let directory = outlook("1 n1 1:n2,n3,n4", &["n2", "n3", "n4"]);
        assert!(directory.contains("the directory has no majority"), "{directory}");
    }
}
