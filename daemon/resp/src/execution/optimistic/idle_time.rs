//! Asks a key's leader for the answer to `OBJECT IDLETIME`.

use bytes::Bytes;
use haystack_client_core::data::{Answer, Request};
use haystack_commands::buffer::Listed;
use haystack_wire::message::data::Response;
use haystack_wire::message::query::Query;

use crate::execution::backend::Failure;
use crate::execution::task::{Call, Io};

/// Redis fails too if its policy tracks no idle time, so a script may catch this error.
const UNTRACKED: &str =
    "ERR The key is not in a cache, idle time not tracked. `haystackctl cache list` shows the caches";

pub(super) async fn read_idle_time(io: &Io, key: Bytes) -> Result<Listed, Failure> {
    match io.call(Call::Request(Request::Query(Query::IdleTime(key)))).await? {
        Answer::Response(Response::IdleTime(Some(seconds))) => Ok(Listed::IdleSeconds(seconds)),
        Answer::Response(Response::IdleTime(None)) => Ok(Listed::Error(UNTRACKED.to_owned())),
        _ => Err(Failure::unexpected()),
    }
}
