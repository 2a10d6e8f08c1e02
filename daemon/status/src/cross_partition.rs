//! Names the applications whose transactions are slow because their keys lie in several partitions.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use haystack_wire::message::inspection::KeyRate;

use crate::text::printable;
use crate::units::about_rate;
use crate::view::View;

/// Fewer transactions per minute hardly ever wait for each other's locks.
const PER_MINUTE_MIN: u64 = 600;
const WARNINGS_MAX: usize = 3;

/// A warning for each of the key prefixes with the most transactions across partitions.
pub fn warnings(view: &View) -> Vec<String> {
    let reports = view.nodes.iter().filter_map(|row| {
        view.about(row.node, |it| Some(it.cross_partition.clone()).filter(|rates| !rates.is_empty()))
    });
    let mut sums = BTreeMap::<_, u64>::new();
    for KeyRate { key, per_minute } in reports.flatten() {
        let sum = sums.entry(key.start).or_default();
        *sum = sum.saturating_add(per_minute);
    }
    let mut rates = Vec::from_iter(sums.into_iter().filter(|(_, rate)| *rate >= PER_MINUTE_MIN));
    rates.sort_by_key(|(_, rate)| Reverse(*rate));
    rates.iter().take(WARNINGS_MAX).map(|(prefix, rate)| warning(prefix, *rate)).collect()
}

fn warning(prefix: &[u8], per_minute: u64) -> String {
    let keys = match printable(&String::from_utf8_lossy(prefix)) {
        prefix if prefix.is_empty() => String::new(),
        prefix => format!(" on keys that begin with `{prefix}`"),
    };
    format!(
        "{} transactions and scripts per second{keys} in database 0 span partitions, which makes them several times \
         slower. Give that application a numbered database, as in redis://HOST/1, or give the keys that it uses together \
         the same {{hash tag}}",
        about_rate(per_minute)
    )
}

#[cfg(test)]
mod tests {
    use haystack_wire::message::inspection::KeyName;

    use super::*;
    use crate::fixtures::{self, status_of, view_of};
    use crate::tests::text_of;

    /// Each of two nodes reports these rates.
    fn view_with(rates: &[(&str, u64)]) -> View {
        let mut view = view_of([status_of(1)]);
        for node in [1, 2] {
            let rates = rates
                .iter()
                .map(|&(key, per_minute)| KeyRate { key: KeyName::of(key.as_bytes()), per_minute });
            fixtures::about(&mut view, node).cross_partition = rates.collect();
        }
        view
    }

    #[test]
    fn the_rates_of_all_nodes_add_up() {
        let view = view_with(&[("bull:", 3000), ("rare:", 200)]);
        let [warning] = &warnings(&view)[..] else { panic!("{:?}", warnings(&view)) };
        assert!(warning.starts_with("100 ") && warning.contains("`bull:` in database 0"), "{warning}");
        assert!(text_of(&view).contains(warning));
    }

    #[test]
    fn a_prefix_is_escaped_and_private() {
        let view = view_with(&[("a\x1b[2J:", 3000)]);
        assert!(!warnings(&view)[0].contains('\x1b'));
        assert!(!warnings(&view.without_private())[0].contains("[2J"));
    }
}
