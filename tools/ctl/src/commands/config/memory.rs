//! The `memory_limit` of all nodes.

use haystack_input::units;
use haystack_status::View;
use haystack_wire::message::memory::MemoryUsage;
use haystack_wire::message::shared::MEMORY_LIMIT_MIN;

use crate::context::say;
use crate::failure::{Exit, Failure};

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

/// Refuses a limit that a node exceeds already. It would stop writes, and cause automatic splits, which cannot be undone.
pub(super) fn check(view: &View, limit: Option<u64>) -> Result<(), Failure> {
    for node in &view.nodes {
        let usage = node.node.and_then(|id| MemoryUsage::from_status(&view.base, id));
        // Raising the limit is always allowed.
        let is_too_low =
            |usage: &MemoryUsage| limit.is_some_and(|limit| limit <= usage.used && limit < usage.limit);
        if let Some(MemoryUsage { used, .. }) = usage.filter(is_too_low) {
            let used = crate::units::about(used);
            let text = format!(
                "refused: {} already stores {used}: choose a higher limit, or delete keys first",
                node.name
            );
            return Err(Failure::new(Exit::Refused, text));
        }
    }
    Ok(())
}

pub(super) fn report(limit: Option<u64>) {
    say(&match limit {
        None => format!("{KEY} is default: each node follows its own config file"),
        Some(_) => {
            format!(
                "{KEY} is {} on every node. `haystackctl status` warns if a host has too little memory for it",
                text(limit)
            )
        }
    });
}
