//! The `memory_limit` of all nodes.

use haystack_input::units;
use haystack_status::View;
use haystack_wire::message::memory::MemoryUsage;
use haystack_wire::message::shared::MEMORY_LIMIT_MIN;

use crate::context::say;
use crate::failure::Failure;

pub(super) const KEY: &str = "memory_limit";
/// More than any host has. A larger value is a mistake, and could overflow sums.
const LIMIT_MAX: u64 = 1 << 50;

/// `None` leaves the limit to each node.
pub(super) fn parse(value: &str) -> Result<Option<u64>, Failure> {
    let limit = match units::size(value) {
        _ if value.eq_ignore_ascii_case("default") => Ok(None),
        Ok(..MEMORY_LIMIT_MIN) => {
            Err(format!("`{value}` is too small: use at least 1MiB; a bare number is bytes"))
        }
        Ok(bytes @ ..=LIMIT_MAX) => Ok(Some(bytes)),
        Ok(_) => Err(format!("`{value}` is too large: use at most {}", units::format_size(LIMIT_MAX))),
        Err(problem) => Err(format!("{problem}, or `default` for the limit in each node's config file")),
    };
    limit.map_err(|problem| Failure::usage(format!("{KEY}: {problem}")))
}

pub(super) fn text(limit: Option<u64>) -> String {
    limit.map_or_else(|| "default".to_owned(), units::format_size)
}

/// Says what the new limit means for the nodes of `view`.
pub(super) fn report(view: &View, limit: Option<u64>) {
    let Some(limit) = limit else {
        return say(&format!("{KEY} is default: each node follows its own config file"));
    };
    say(&format!(
        "{KEY} is {} on every node. `haystackctl status` warns if a host has too little memory for it",
        text(Some(limit))
    ));
    for node in &view.nodes {
        let usage = node.node.and_then(|id| MemoryUsage::from_status(&view.base, id));
        if let Some(MemoryUsage { used, .. }) = usage.filter(|usage| usage.used >= limit) {
            let used = crate::units::about(used);
            say(&format!("warning: {} already stores {used}, so it refuses writes that add data", node.name));
        }
    }
}
