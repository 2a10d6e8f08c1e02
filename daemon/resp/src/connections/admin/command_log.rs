//! Valkey's `COMMANDLOG`. Of its three logs, a daemon keeps only that of slow commands.

use bytes::Bytes;
use haystack_commands::protocol::{Limit, Reply, echoed, lowercase, unknown_subcommand, wrong_arity};

/// The `SLOWLOG` command that means the same.
pub(crate) fn as_slow_log(words: &[Bytes]) -> Result<Vec<Bytes>, Reply> {
    let log = match (&*lowercase(&words[1]), &words[2..]) {
        (b"get", [_, log]) | (b"len" | b"reset", [log]) => log,
        (name @ (b"get" | b"len" | b"reset"), _) => {
            return Err(wrong_arity(&format!("commandlog|{}", echoed(name))));
        }
        _ => return Err(unknown_subcommand(words, "GET, LEN or RESET")),
    };
    if !log.eq_ignore_ascii_case(b"slow") {
        return Err(Limit::Subcommand.error(
            "ERR stormy-haystack keeps only the log `slow`; `haystackctl top` shows the largest keys",
        ));
    }
    Ok([&[Bytes::from("slowlog")][..], &words[1..words.len() - 1]].concat())
}
