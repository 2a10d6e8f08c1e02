//! Reads of several rounds, of lists that rotate meanwhile.
//!
//! The elements of all lists add up to 0. A read that mixes two versions of a list, or of different lists, misses an
//! element or has it twice.

use haystack_resp::Reply;

use super::connection::{Connection, command, script, transaction};
use super::replies::{fate, numbers, unexpected};
use crate::check::{Check, ensure};

/// Where their partitions lie decides whether the directed schedule catches `PinnedReadUnchecked`.
pub(crate) const RINGS: [&str; 3] = ["ring:0", "ring:1", "ring:2"];
/// A list gets this many pairs of elements at once, and is then too long for a leader to send it unasked.
const PAIRS: i64 = 70;
const READ: &str =
    "local all = {} for at, key in ipairs(ARGV) do all[at] = redis.call('LRANGE', key, 0, -1) end return all";

pub(super) async fn work(io: &mut Connection) -> Check {
    let [from, to] = [(); 2].map(|()| RINGS[io.dice.index(RINGS.len())]);
    match io.dice.below(8) {
        0 => fill(io, from).await,
        1 => rotate(io, from, to).await,
        2..5 => rotate(io, RINGS[0], RINGS[0]).await,
        _ => read(io).await,
    }
}

/// Lengthens a list if it is short.
pub(crate) async fn fill(io: &mut Connection, ring: &str) -> Check {
    let length = io.ask(vec![command(&format!("LLEN {ring}"))]).await?;
    if !matches!(length, Reply::Integer(..=PAIRS)) {
        return fate(&length).map(drop);
    }
    let pairs = String::from_iter((1..=PAIRS).map(|number| format!(" {number} -{number}")));
    fate(&io.ask(vec![command(&format!("RPUSH {ring}{pairs}"))]).await?).map(drop)
}

pub(crate) async fn rotate(io: &mut Connection, from: &str, to: &str) -> Check {
    fate(&io.ask(vec![command(&format!("LMOVE {from} {to} LEFT RIGHT"))]).await?).map(drop)
}

/// Reads all lists in a transaction, or in a script that declares only some of them.
pub(crate) async fn read(io: &mut Connection) -> Check {
    let commands = if io.dice.coin() {
        transaction(RINGS.map(|ring| format!("LRANGE {ring} 0 -1")))
    } else {
        let declared = &RINGS[..io.dice.range(1, RINGS.len() as u64) as usize];
        let words = format!("{} {} {}", declared.len(), declared.join(" "), RINGS.join(" "));
        vec![script("EVAL_RO", READ, &words)]
    };
    let reply = io.ask(commands).await?;
    let Reply::Array(lists) = &reply else { return fate(&reply).map(drop) };
    let mut sum = 0;
    for list in lists {
        sum += numbers(list)?.ok_or_else(|| unexpected(list))?.iter().sum::<i64>();
    }
    io.ledger().count("rings_read");
    ensure!(sum == 0, Bank, "the elements of the lists add up to {sum}: {lists:?}");
    Ok(())
}
