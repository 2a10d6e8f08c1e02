//! Scripts that read on demand.

use haystack_core::mutation::Mutations;
use haystack_resp::Reply;

use super::{GATEWAYS, connect, scenario};
use crate::check::{Check, ensure};
use crate::lab;
use crate::phases::workloads::await_gateways;
use crate::redis::connection::{command, script};

const ROUNDS: usize = 40;
/// A hash with this many fields is read row by row.
const FIELDS: usize = 200;

/// Scripts compare two keys, and two fields, that a writer changes together. Others read their transaction's write.
pub(crate) fn reads_on_demand(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(seed, 1, mutations), mutations)?;
    connect(&mut sim, 0, |mut io| async move {
        let fields = Vec::from_iter((0..FIELDS).map(|field| format!("{field} 0"))).join(" ");
        io.ask(vec![command(&format!("HSET h {fields}"))]).await?;
        for n in 0..2 * ROUNDS {
            io.ask(vec![command(&format!("MSET a {n} b {n}")), command(&format!("HSET h a {n} b {n}"))])
                .await?;
        }
        Ok(())
    });
    for gateway in 0..GATEWAYS {
        for (read, keys) in [("'GET'", "1 a"), ("'HGET', 'h'", "1 h")] {
            connect(&mut sim, gateway, move |mut io| async move {
                let source = format!("return redis.call({read}, 'a') == redis.call({read}, 'b')");
                for _ in 0..ROUNDS {
                    let reply = io.ask(vec![script("EVAL_RO", &source, keys)]).await?;
                    ensure!(reply == Reply::Integer(1), Model, "`{source}` gave {reply:?}");
                }
                Ok(())
            });
        }
        connect(&mut sim, gateway, move |mut io| async move {
            let read =
                script("EVAL", "return tonumber(redis.call('GET', ARGV[1]))", &format!("0 own{gateway}"));
            let write = command(&format!("INCR own{gateway}"));
            let reply = io.ask(vec![command("MULTI"), write, read, command("EXEC")]).await?;
            ensure!(
                reply == Reply::Array(vec![Reply::Integer(1); 2]),
                Model,
                "a script missed a write: {reply:?}"
            );
            Ok(())
        });
    }
    await_gateways(&mut sim, "the scripts")
}
