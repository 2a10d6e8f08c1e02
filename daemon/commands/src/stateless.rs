//! The commands that need neither keys nor a connection, which scripts may call too.

use bytes::Bytes;

use crate::protocol::{Reply, wrong_arity};
use crate::table::Local;

/// Answers a command that needs neither keys nor a connection.
pub fn answer(local: Local, words: &[Bytes], unix_ms: u64) -> Result<Reply, Reply> {
    match (local, &words[1..]) {
        (Local::Ping, []) => Ok(Reply::Status("PONG".into())),
        (Local::Ping | Local::Echo, [text]) => Ok(Reply::Bulk(text.clone())),
        (Local::Time, _) => Ok(Reply::Array(
            [unix_ms / 1000, unix_ms % 1000 * 1000].map(|part| Reply::bulk(part.to_string())).into(),
        )),
        _ => Err(wrong_arity("ping")),
    }
}
