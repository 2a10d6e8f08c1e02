//! The `PUBSUB` command, which lists and counts subscriptions.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_commands::context::pattern_too_long;
use haystack_commands::glob;
use haystack_commands::limits::{PATTERN_BYTES_MAX, RESULT_BYTES_MAX};
use haystack_commands::protocol::{Limit, Reply, echoed, lowercase, unknown_subcommand, wrong_arity};
use haystack_commands::pubsub::{Party, Topic, TopicKind, may_use_channel};

use crate::connections::config::Port;
use crate::connections::session::Session;
use crate::execution::audience::Audience;
use crate::execution::topics::match_cost;

/// Reports the subscribers that would hear the caller.
///
/// Cluster clients ask every primary and add up the answers, so on their port a daemon reports only its own subscribers.
pub(crate) fn inspect_pubsub(
    session: &Session,
    audience: &mut Audience,
    words: &[Bytes],
) -> Result<Reply, Reply> {
    let user = session.user()?;
    let local = audience.local().clone();
    let local = local.read();
    let sources =
        &[&local.subscriptions, &audience.remote][..if session.port == Port::Cluster { 1 } else { 2 }];
    let caller = Party::publisher(session.database, user.databases);
    let subcommand = lowercase(&words[1]);
    let kind = if subcommand.starts_with(b"shard") { TopicKind::Shard } else { TopicKind::Channel };
    let mut list = |kind, pattern: &[u8]| {
        let prefix = glob::prefix(pattern);
        let mut names = BTreeSet::new();
        let mut bytes = 0;
        for (name, counts) in sources.iter().flat_map(|source| source.names(kind, &prefix)) {
            audience.budget = audience.budget.saturating_sub(match_cost(pattern, name));
            if audience.budget == 0 || bytes > RESULT_BYTES_MAX {
                return Err(Limit::DataSize.error::<Reply>(
                    "ERR too many channels to list; use a pattern that begins with more literal text",
                ));
            }
            let is_visible = may_use_channel(user, name) && counts.hearing(caller) > 0;
            if is_visible && glob::matches(pattern, name) && names.insert(name.clone()) {
                bytes += name.len();
            }
        }
        Ok(names)
    };
    match (&*subcommand, &words[2..]) {
        (b"channels" | b"shardchannels", [pattern]) if pattern.len() > PATTERN_BYTES_MAX => {
            Err(pattern_too_long())
        }
        (b"channels" | b"shardchannels", pattern @ ([] | [_])) => {
            list(kind, pattern.first().map_or(b"*", |pattern| pattern)).map(Reply::strings)
        }
        (b"numpat", []) => Ok(Reply::count(list(TopicKind::Pattern, b"*")?.len())),
        (b"numsub" | b"shardnumsub", names) => {
            let mut pairs = Vec::new();
            for topic in names.iter().map(|name| Topic { kind, name: name.clone() }) {
                topic.check(&user.name, user)?;
                let count: u64 = sources.iter().map(|source| source.count(&topic, caller)).sum();
                pairs.extend([Reply::Bulk(topic.name), Reply::count(count)]);
            }
            Ok(Reply::Array(pairs))
        }
        (name @ (b"channels" | b"shardchannels" | b"numpat"), _) => {
            Err(wrong_arity(&format!("pubsub|{}", echoed(name))))
        }
        _ => Err(unknown_subcommand(words, "CHANNELS, NUMPAT, NUMSUB, SHARDCHANNELS or SHARDNUMSUB")),
    }
}
