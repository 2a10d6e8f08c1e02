//! The Redis clients' workloads, and the checks on their replies.

use haystack_resp::Reply;

use super::call::WriteOutcome;
use super::connection::{Connection, command, script, transaction};
use super::events::WATCHED;
use super::ledger::{Acknowledged, Scan, SequenceRead, TALLY_WRITES};
use super::replies::{fate, number, numbers, unexpected};
use super::sequences;
use crate::check::{Check, Violation, ensure};

/// Keys that are always written and deleted together.
const GROUP: &str = "g/0 g/1 g/2 g/3";
/// The keys of the bank accounts. They start absent, so the balances sum to 0. Most transfers delete an account that
/// becomes empty.
pub(crate) const ACCOUNTS: &str = "m/0 m/1 m/2 m/3";
const STABLE_KEYS_MAX: u64 = 40;

pub(crate) const INCREMENT: &str = "return redis.call('INCRBY', KEYS[1], ARGV[1])";
const READ: &str =
    "local all = {} for at, key in ipairs(KEYS) do all[at] = redis.call('GET', key) end return all";
pub(crate) const TRANSFER: &str = "for at, key in ipairs(KEYS) do
    if redis.call('INCRBY', key, ARGV[at]) == 0 then redis.call('DEL', key) end
end";

/// Reads keys atomically, in one of three ways.
async fn read(io: &mut Connection, keys: &str) -> Result<Option<Vec<i64>>, Violation> {
    let commands = match io.dice.below(4) {
        0 => vec![script("EVAL_RO", READ, &format!("{} {keys}", keys.split(' ').count()))],
        1 => transaction(keys.split(' ').map(|key| format!("GET {key}"))),
        _ => vec![command(&format!("MGET {keys}"))],
    };
    numbers(&io.ask(commands).await?)
}

pub(crate) async fn work(mut io: Connection) -> Check {
    let own = io.ledger().sequences.len();
    io.ledger().sequences.push(Vec::new());
    while io.think().await {
        match io.dice.weighted(&io.settings.weights) {
            Some(0) => tally(&mut io).await?,
            Some(1) if io.dice.coin() => sequences::extend(&mut io, own).await?,
            Some(1) => {
                let sequence = io.ledger().sequences.len().saturating_sub(1);
                let sequence = sequence.saturating_sub(io.dice.index(12));
                read_sequence(&mut io, sequence).await?;
            }
            Some(2) if io.dice.chance(250_000) => read_group_in_order(&mut io).await?,
            Some(2) => group(&mut io).await?,
            Some(3) if io.dice.chance(150_000) => share_connection(&mut io).await?,
            Some(3) if io.dice.chance(600_000) => transfer(&mut io).await?,
            Some(3) => drop(read_bank(&mut io).await?),
            _ => scan(&mut io).await?,
        }
    }
    Ok(())
}

/// A pipeline of increments and appends, each of which can be recognized in the final value.
async fn tally(io: &mut Connection) -> Check {
    let mut commands = Vec::new();
    let mut writes = Vec::new();
    // Plain increments that alternate between two keys can share a transaction with those of other connections.
    let alternates = io.dice.chance(250_000);
    for at in 0..if alternates { 8 } else { io.dice.magnitude(1, 5) } {
        let lane = if alternates { at as usize % 2 * 2 } else { io.dice.index(4) };
        let count = io.ledger().lanes[lane];
        let id = (lane, count / TALLY_WRITES);
        let slot = count % TALLY_WRITES;
        io.ledger().lanes[lane] += 1;
        io.ledger().tallies.entry(id).or_default().fates.push(WriteOutcome::Unknown);
        let key = tally_key(id);
        let amount = 1_i64 << (2 * slot);
        let line = match (lane % 2, slot) {
            (0, 0) => format!("INCR {key}"),
            (0, _) => format!("INCRBY {key} {amount}"),
            _ => format!("APPEND {key} {}", char::from(b'a' + slot as u8)),
        };
        commands.extend(match io.dice.below(6) {
            _ if alternates => vec![command(&line)],
            0 => transaction([line]),
            1 => [vec![command(&format!("WATCH {key}"))], transaction([line])].concat(),
            2 | 3 if lane.is_multiple_of(2) => vec![script("EVAL", INCREMENT, &format!("1 {key} {amount}"))],
            _ => vec![command(&line)],
        });
        writes.push((commands.len() - 1, id, slot));
    }
    let sent = io.now();
    let replies = io.pipeline(commands).await?;
    for (at, id, slot) in writes {
        let reply = &replies[at];
        let mut known = fate(&replies[at])?;
        if known == WriteOutcome::Applied {
            let value = number(reply)?;
            io.ledger().acknowledged.push(Acknowledged { key: tally_key(id), size: value, sent });
            let rank = if id.0 % 2 == 0 { value.count_ones().into() } else { value };
            let is_new = io.ledger().tallies.entry(id).or_default().ranks.insert(rank);
            let has_own = id.0 % 2 == 1 || (value >> (2 * slot)) & 3 == 1;
            ensure!(
                is_new && has_own,
                Counter,
                "write {slot} to {id:?} overlaps another: it returned {value}"
            );
        } else if let Reply::Error(text) = reply
            && let Some(start) = text.find("HAYSTACK.RESOLVE")
            && io.dice.chance(700_000)
        {
            let (resolved, name) = match io.retry(command(&text[start..])).await? {
                Reply::Integer(0) => (WriteOutcome::Never, "resolved_never"),
                Reply::Integer(1) => (WriteOutcome::Applied, "resolved_applied"),
                reply if fate(&reply)? == WriteOutcome::Unknown => {
                    (WriteOutcome::Unknown, "resolved_expired")
                }
                reply => return Err(unexpected(&reply)),
            };
            io.ledger().count(name);
            known = resolved;
        }
        io.ledger().tallies.entry(id).or_default().fates[slot] = known;
    }
    Ok(())
}

/// The keys of the last two series are watched.
fn tally_key((lane, count): (usize, usize)) -> String {
    format!("{}t/{lane}/{count}", if lane < 2 { "" } else { WATCHED })
}

async fn read_sequence(io: &mut Connection, sequence: usize) -> Result<bool, Violation> {
    let acknowledged =
        io.ledger().sequences[sequence].iter().rposition(|(_, fate)| *fate == WriteOutcome::Applied);
    let Some(values) = read(io, &sequences::keys(sequence)).await? else { return Ok(false) };
    io.ledger().looks.push(SequenceRead { sequence, after: acknowledged.map_or(0, |at| at + 1), values });
    Ok(true)
}

async fn group(io: &mut Connection) -> Check {
    let value = 1 + io.dice.below(1 << 40);
    let pairs = GROUP.split(' ').map(|key| format!(" {key} {value}")).collect::<String>();
    let (line, whole) = match io.dice.below(12) {
        0 => (format!("MSET{pairs}"), 0),
        1 => (format!("MSETEX 4{pairs}{}", ["", " NX", " XX KEEPTTL"][value as usize % 3]), 1),
        2 => (format!("MSETNX{pairs}"), 1),
        3 | 4 => (format!("DEL {GROUP}"), 4),
        5 => (format!("EXISTS {GROUP}"), 4),
        _ => {
            let Some(values) = read(io, GROUP).await? else { return Ok(()) };
            io.ledger().count("groups_read");
            ensure!(
                values == [values[0]; 4],
                Linearizable,
                "a read found part of an MSET or DEL: {values:?}"
            );
            return Ok(());
        }
    };
    let reply = io.ask(vec![command(&line)]).await?;
    if fate(&reply)? == WriteOutcome::Applied && whole > 0 {
        ensure!([0, whole].contains(&number(&reply)?), Linearizable, "{line} returned {reply:?}");
    }
    Ok(())
}

/// Reads the group twice in one pipeline. Each MSET has its own value, so a value that was replaced cannot return.
async fn read_group_in_order(io: &mut Connection) -> Check {
    let reads = GROUP.split(' ').cycle().take(8).map(|key| command(&format!("GET {key}")));
    let mut values = Vec::new();
    for reply in io.pipeline(reads.collect()).await? {
        if fate(&reply)? == WriteOutcome::Applied {
            values.push(number(&reply)?);
        }
    }
    values.dedup();
    let has_returned = |at: usize| values[at] != 0 && values[..at].contains(&values[at]);
    ensure!(
        !(0..values.len()).any(has_returned),
        Linearizable,
        "pipelined reads went back in time: {values:?}"
    );
    Ok(())
}

async fn transfer(io: &mut Connection) -> Check {
    let mut accounts = command(ACCOUNTS);
    io.dice.shuffle(&mut accounts);
    let from = &accounts[0];
    let to = &accounts[1];
    let commands = match io.dice.below(5) {
        0 => transaction([format!("DECR {from}"), format!("INCR {to}")]),
        1 | 2 => vec![script("EVAL", TRANSFER, &format!("2 {from} {to} -1 1"))],
        _ => {
            // The reply to WATCH is ignored on purpose: if WATCH failed, the gateway must fail the EXEC.
            let reads = ["WATCH", "MGET"].map(|name| command(&format!("{name} {from} {to}")));
            match numbers(&io.ask(reads.into()).await?)?.as_deref() {
                Some([moved, kept]) if moved + kept == 0 && *moved != 0 => {
                    transaction([format!("DEL {from} {to}")])
                }
                Some([moved, kept]) => {
                    transaction([format!("DEL {from}"), format!("SET {to} {}", moved + kept)])
                }
                _ => vec![command("UNWATCH")],
            }
        }
    };
    let reply = io.ask(commands).await?;
    if reply == Reply::NilArray {
        io.ledger().count("watches_fired");
    }
    fate(&reply).map(drop)
}

/// Pipelines the transactions of several callers, which transfer or read the balances, with passive commands between them.
async fn share_connection(io: &mut Connection) -> Check {
    let mut callers = Vec::new();
    for _ in 0..io.dice.range(2, 6) {
        let mut accounts = command(ACCOUNTS);
        io.dice.shuffle(&mut accounts);
        let debit = command(&format!("DECR {}", accounts[0]));
        let queued = match io.dice.below(3) {
            0 => accounts.iter().map(|key| command(&format!("GET {key}"))).collect(),
            1 => vec![debit, command(&format!("INCR {}", accounts[1]))],
            _ => vec![debit, script("EVAL", INCREMENT, &format!("1 {} 1", accounts[1]))],
        };
        let passive = io.dice.coin().then(|| command("SELECT 0"));
        callers.push((queued, passive));
    }
    let commands = callers.iter().flat_map(|(queued, passive)| {
        [command("MULTI")].into_iter().chain(queued.clone()).chain([command("EXEC")]).chain(passive.clone())
    });
    let mut replies = io.pipeline(commands.collect()).await?.into_iter();
    let mut next = || replies.next().expect("each command has a reply");
    let expect = |reply: Reply, status: &'static str| {
        if reply == Reply::Status(status.into()) { Ok(()) } else { Err(unexpected(&reply)) }
    };
    for (queued, passive) in callers {
        expect(next(), "OK")?;
        queued.iter().try_for_each(|_| expect(next(), "QUEUED"))?;
        if let Some(values) = numbers(&next())? {
            io.ledger().count("pipelined_transactions");
            ensure!(values.len() == queued.len(), Integrity, "{queued:?} returned {values:?}");
            let is_balanced = queued[0][0] != "GET" || values.iter().sum::<i64>() == 0;
            ensure!(is_balanced, Bank, "the balances do not add up to 0: {values:?}");
        }
        passive.map_or(Ok(()), |_| expect(next(), "OK"))?;
    }
    Ok(())
}

async fn read_bank(io: &mut Connection) -> Result<bool, Violation> {
    let Some(balances) = read(io, ACCOUNTS).await? else { return Ok(false) };
    io.ledger().count("banks_read");
    ensure!(balances.iter().sum::<i64>() == 0, Bank, "the balances do not add up to 0: {balances:?}");
    Ok(true)
}

/// Writes or deletes one of the keys that `SCAN` covers, or continues a scan, which may have started on another
/// gateway.
async fn scan(io: &mut Connection) -> Check {
    let key = format!("s/{}", io.dice.below(STABLE_KEYS_MAX));
    let line = match io.dice.below(12) {
        0 | 1 => format!("SET {key} 1"),
        2 => format!("SET {key}.brief 1"),
        3 => format!("DEL {key}.brief"),
        _ => return continue_scan(io).await.map(drop),
    };
    if fate(&io.ask(vec![command(&line)]).await?)? == WriteOutcome::Applied && !line.contains("brief") {
        io.ledger().stable.insert(key);
    }
    Ok(())
}

/// Continues a `SCAN` iteration, and returns whether it is complete.
async fn continue_scan(io: &mut Connection) -> Result<bool, Violation> {
    let begun = io.ledger().scans.pop();
    let mut scan =
        begun.unwrap_or_else(|| Scan { cursor: "0".to_owned(), missing: io.ledger().stable.clone() });
    let line = format!("SCAN {} MATCH s/* COUNT {}", scan.cursor, io.dice.magnitude(1, 30));
    let reply = io.ask(vec![command(&line)]).await?;
    if fate(&reply)? == WriteOutcome::Applied {
        let Reply::Array(parts) = &reply else { return Err(unexpected(&reply)) };
        let [cursor, Reply::Array(keys)] = &parts[..] else { return Err(unexpected(&reply)) };
        scan.missing.retain(|key| !keys.iter().any(|found| matches!(found, Reply::Bulk(it) if it == key)));
        scan.cursor = number(cursor)?.to_string();
        if scan.cursor == "0" {
            io.ledger().count("scans");
            ensure!(scan.missing.is_empty(), Listing, "SCAN missed {:?}", scan.missing);
            return Ok(true);
        }
    }
    io.ledger().scans.push(scan);
    Ok(false)
}

/// Writes to a healed cluster, and checks its final state.
pub(crate) async fn audit(mut io: Connection) -> Check {
    while fate(&io.retry(command(&format!("DEL {GROUP}"))).await?)? != WriteOutcome::Applied {
        io.think().await;
    }
    let ids: Vec<_> = io.ledger().tallies.keys().copied().collect();
    for id @ (lane, _) in ids {
        let key = tally_key(id);
        let reply = io.retry(command(&format!("GET {key}"))).await?;
        match &reply {
            Reply::Bulk(letters) if lane % 2 == 1 => io.ledger().tallies[&id]
                .check(&key, |slot| letters.iter().filter(|letter| **letter == b'a' + slot as u8).count())?,
            _ => {
                let value = number(&reply)?;
                io.ledger().tallies[&id].check(&key, |slot| (value >> (2 * slot)) as usize & 3)?;
            }
        }
    }
    let sequences = io.ledger().sequences.len();
    for sequence in 0..sequences {
        while !read_sequence(&mut io, sequence).await? {}
    }
    while !read_bank(&mut io).await? {}
    while !continue_scan(&mut io).await? {}
    Ok(())
}
