//! Asks a key's leader for the answer to `OBJECT IDLETIME`.

use bytes::Bytes;
use haystack_client_core::data::{Answer, Request};
use haystack_commands::buffer::Listed;
use haystack_commands::protocol::Limit;
use haystack_wire::level::Feature;
use haystack_wire::message::data::{Query, Response};

use crate::execution::backend::Failure;
use crate::execution::task::{Call, Io};

/// Redis fails too if its policy tracks no idle time, so a script may catch this error.
const UNTRACKED: &str =
    "ERR The key is not in a cache, idle time not tracked. `haystackctl cache list` shows the caches";

pub(super) async fn read_idle_time(io: &Io, key: Bytes) -> Result<Listed, Failure> {
    let level = io.read().level;
    if !level.has(Feature::IdleTimes) {
        let text = "ERR OBJECT IDLETIME works once the cluster's upgrade is finalized";
        return Ok(Listed::Refused(Limit::Subcommand.error(text)));
    }
    match io.call(Call::Request(Request::Query(Query::IdleTime(key)))).await? {
        Answer::Response(Response::IdleTime(Some(seconds))) => Ok(Listed::IdleSeconds(seconds)),
        Answer::Response(Response::IdleTime(None)) => Ok(Listed::Error(UNTRACKED.to_owned())),
        _ => Err(Failure::unexpected()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::execution::task::Task;

    #[test]
    fn no_leader_is_asked_before_the_upgrade_is_finalized() {
        let mut task = Task::new(async |io| read_idle_time(&io, "k".into()).await);
        task.io.write().level = Feature::IdleTimes.level().previous();
        assert_matches!(task.poll(), Some(Ok(Listed::Refused(_))));
        assert!(task.io.read().calls.is_empty());
    }
}
