//! The `LATENCY` command.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_commands::protocol::{Reply, echoed, lowercase, unknown_subcommand, wrong_arity};
use haystack_commands::table::{COMMANDS, Command};

use crate::connections::pool::Pool;
use crate::connections::session::Session;
use crate::connections::statistics::{LATENCY_BUCKETS, latency_bound_us};

pub(super) const LATENCY_TRACKING: &str = "latency-tracking";

/// Whether `LATENCY HISTOGRAM` answers. The metrics need the times in any case, so they are always recorded.
pub(super) fn tracks_latency(pool: &Pool) -> bool {
    pool.settings.read().get(LATENCY_TRACKING) != Some(&0)
}

/// A command's calls in each bucket, in all gateways and since the daemon started.
pub(super) fn buckets(pool: &Pool, command: &Command) -> [u64; LATENCY_BUCKETS] {
    std::array::from_fn(|bucket| pool.commands.iter().map(|stats| stats.calls_in(command, bucket)).sum())
}

/// A command's name and cumulative histogram, unless it was not called.
fn histogram(pool: &Pool, command: &Command) -> Option<(Reply, Reply)> {
    let before = pool.baseline.read().histograms.get(command.index).copied().unwrap_or_default();
    let mut calls = 0;
    let mut steps = Vec::new();
    for (bucket, count) in buckets(pool, command).into_iter().enumerate() {
        let added = count.saturating_sub(before[bucket]);
        calls += added;
        // The last bucket has no upper bound, so it shows only in the total.
        if added > 0 && bucket < LATENCY_BUCKETS - 1 {
            steps.push((Reply::count(latency_bound_us(bucket)), Reply::count(calls)));
        }
    }
    let fields = [("calls", Reply::count(calls)), ("histogram_usec", Reply::Map(steps))];
    (calls > 0).then(|| (Reply::bulk(command.name), Reply::fields(fields)))
}

pub(crate) fn latency(session: &Session, pool: &Pool, words: &[Bytes]) -> Result<Reply, Reply> {
    match (&*lowercase(&words[1]), &words[2..]) {
        // `latency-monitor-threshold` is 0, with which Redis records no events either.
        (b"latest", []) | (b"history", [_]) => Ok(Reply::Array(Vec::new())),
        (b"reset", _) => Ok(Reply::Integer(0)),
        (b"histogram", _) if !tracks_latency(pool) => {
            Err(Reply::error("ERR latency tracking is off; run CONFIG SET latency-tracking yes"))
        }
        (b"histogram", names) => {
            let user = session.user()?;
            user.check_right(user.reads_all(), "latency|histogram")?;
            let named: BTreeSet<_> = names.iter().filter_map(|it| Some(Command::named(it)?.index)).collect();
            let wanted = COMMANDS.iter().filter(|it| names.is_empty() || named.contains(&it.index));
            Ok(Reply::Map(wanted.filter_map(|command| histogram(pool, command)).collect()))
        }
        (name @ (b"latest" | b"history"), _) => Err(wrong_arity(&format!("latency|{}", echoed(name)))),
        _ => Err(unknown_subcommand(words, "HISTOGRAM, HISTORY, LATEST or RESET; see the daemon's metrics")),
    }
}
