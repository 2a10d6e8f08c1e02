//! Counts the runs that exercised each pair of features.

use std::collections::BTreeMap;
use std::fmt;

use crate::features::{Feature, Features, conflict, names};

/// The number of runs for each pair of features. A feature that is paired with itself counts all its runs.
#[derive(Debug, Default)]
pub(crate) struct Pairs {
    /// The features that every run has, which rule out some pairs.
    required: Features,
    runs: BTreeMap<[Feature; 2], u64>,
}

/// Every pair of different features, once.
fn all_pairs() -> impl Iterator<Item = [Feature; 2]> {
    let pairs = Feature::ALL.iter().flat_map(|one| Feature::ALL.iter().map(|other| [*one, *other]));
    pairs.filter(|[one, other]| one < other)
}

impl Pairs {
    pub(crate) const fn new(required: Features) -> Self {
        Self { required, runs: BTreeMap::new() }
    }

    /// Counts one run.
    pub(crate) fn add(&mut self, exercised: &Features) {
        for one in exercised {
            for other in exercised.range(one..) {
                *self.runs.entry([*one, *other]).or_default() += 1;
            }
        }
    }

    fn count(&self, pair: [Feature; 2]) -> u64 {
        self.runs.get(&pair).copied().unwrap_or(0)
    }

    fn is_possible(&self, pair: [Feature; 2]) -> bool {
        conflict(self.required.iter().copied().chain(pair)).is_none()
    }

    /// The possible pairs that no run has exercised.
    pub(crate) fn missing(&self) -> impl Iterator<Item = [Feature; 2]> {
        all_pairs().filter(|pair| self.count(*pair) == 0 && self.is_possible(*pair))
    }

    fn write_matrix(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "runs that exercised both features (-: impossible), then all runs of the feature, and its settings"
        )?;
        let width = 1 + self.runs.values().max().map_or(0, |most| most.to_string().len()).max(2);
        for (row, feature) in Feature::ALL.iter().enumerate() {
            write!(f, "{row:>2} {:<15}", feature.name())?;
            for pair in Feature::ALL[..=row].iter().map(|other| [*other, *feature]) {
                let cell = if self.is_possible(pair) { self.count(pair).to_string() } else { "-".to_owned() };
                write!(f, "{cell:>width$}")?;
            }
            feature.settings().try_for_each(|setting| write!(f, " {setting}"))?;
            writeln!(f)?;
        }
        write!(f, "{:18}", "")?;
        (0..Feature::ALL.len()).try_for_each(|column| write!(f, "{column:>width$}"))?;
        writeln!(f)
    }
}

impl fmt::Display for Pairs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_matrix(f)?;
        let mut impossible: BTreeMap<(Feature, &str), Features> = BTreeMap::new();
        for [one, other] in all_pairs() {
            if let Some(reason) = conflict([one, other]) {
                impossible.entry((one, reason)).or_default().insert(other);
            }
        }
        for ((one, reason), others) in impossible {
            writeln!(f, "impossible with {}, because {reason}: {}", one.name(), names(&others))?;
        }
        let missing: Vec<_> = self.missing().map(|pair| pair.map(Feature::name).join("+")).collect();
        if !missing.is_empty() {
            writeln!(f, "never exercised: {}", missing.join(" "))?;
        }
        let counts: Vec<_> =
            all_pairs().filter(|pair| self.is_possible(*pair)).map(|pair| self.count(pair)).collect();
        writeln!(
            f,
            "{} of {} possible pairs exercised, the rarest in {} runs",
            counts.len() - missing.len(),
            counts.len(),
            counts.iter().min().unwrap_or(&0)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_possible_pair_is_missing_until_one_run_has_both_features() {
        let mut pairs = Pairs::default();
        pairs.add(&[Feature::Locks].into());
        pairs.add(&[Feature::Eviction].into());
        assert!(pairs.to_string().contains(" locks+eviction"));
        pairs.add(&[Feature::Locks, Feature::Eviction].into());
        let report = pairs.to_string();
        assert!(!report.contains(" locks+eviction") && !report.contains("founding+locks"), "{report}");
        assert!(report.contains("\n1 of "), "{report}");
    }
}
