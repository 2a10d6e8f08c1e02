//! Names the applications whose transactions are slow because their keys lie in several partitions.

use haystack_wire::message::inspection::KeyRate;

use crate::text::printable;
use crate::units::about_rate;
use crate::view::View;

/// A warning for each key prefix with frequent transactions across partitions.
pub fn warnings(view: &View) -> Vec<String> {
    view.base_details().cross_partition.iter().map(warning).collect()
}

fn warning(KeyRate { key, per_minute }: &KeyRate) -> String {
    let keys = match printable(&String::from_utf8_lossy(&key.start)) {
        prefix if prefix.is_empty() => String::new(),
        prefix => format!(" on keys that begin with `{prefix}`"),
    };
    format!(
        "{} transactions and scripts per second{keys} in database 0 span partitions, which makes them several times \
         slower. Give that application a database other than 0, as in redis://HOST/1, or give the keys that it uses \
         together the same {{hash tag}}. Its present keys do not move, so let its queues drain first",
        about_rate(*per_minute)
    )
}

#[cfg(test)]
mod tests {
    use haystack_wire::message::inspection::KeyName;

    use super::*;
    use crate::fixtures::{status_of, view_of};
    use crate::tests::text_of;

    fn view_with(prefix: &str) -> View {
        let mut view = view_of([status_of(1)]);
        let rate = KeyRate { key: KeyName::of(prefix.as_bytes()), per_minute: 6000 };
        view.details.get_mut(&view.base.node).unwrap().cross_partition.push(rate);
        view
    }

    #[test]
    fn status_names_the_prefix_and_the_cure() {
        let text = text_of(&view_with("bull:"));
        assert!(
            text.contains("warning: 100 transactions and scripts per second on keys that begin with `bull:`"),
            "{text}"
        );
        assert!(text.contains("a database other than 0"), "{text}");
    }

    #[test]
    fn a_prefix_is_escaped_and_private() {
        let view = view_with("a\x1b[2J:");
        assert!(!warnings(&view)[0].contains('\x1b'));
        assert!(!warnings(&view.without_private())[0].contains("[2J"));
    }
}
