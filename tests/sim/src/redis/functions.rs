//! Clients that replace and delete function libraries, and call those of other clients.
//!
//! Each library has one writer, so its changes have a known order. A call must run the code of the latest change that was
//! acknowledged before the call, or of a later one. After each acknowledgement, the writer also stores the change's number in
//! the keys of the calls, as a migration of their data would. No older code may take effect on such a key.

use haystack_resp::Reply;

use super::call::WriteOutcome;
use super::connection::{Command, Connection, command, transaction};
use super::histories::functions::History;
use super::replies::{fate, number};
use crate::check::{Check, ensure};
use crate::scenario::SECONDS;

/// The keys of each library's calls.
const KEYS: u64 = 4;

/// Loads a library whose only function has the library's name, and returns `version`. It negates that if its key has a
/// later version, and with an argument writes the key too.
fn load(name: &str, version: usize) -> Command {
    let source = format!(
        "#!lua name={name}
        redis.register_function('{name}', function(keys, args)
            local format = tonumber(redis.call('GET', keys[1])) or 0
            if args[1] then redis.call('SET', keys[1], format) end
            return format > {version} and -{version} or {version}
        end)"
    );
    [command("FUNCTION LOAD REPLACE"), vec![source]].concat()
}

fn is_error(reply: &Reply, text: &str) -> bool {
    matches!(reply, Reply::Error(error) if error == text)
}

pub(super) async fn change(mut io: Connection) -> Check {
    let own = io.ledger().functions.len();
    io.ledger().functions.push(History { changes: vec![(false, WriteOutcome::Applied)] });
    while io.think().await {
        let loads = io.dice.chance(750_000);
        let version = io.ledger().functions[own].changes.len();
        io.ledger().functions[own].changes.push((loads, WriteOutcome::Unknown));
        let name = format!("f{own}");
        let change = if loads { load(&name, version) } else { command(&format!("FUNCTION DELETE {name}")) };
        let reply = io.ask(vec![change]).await?;
        let is_absent = !loads && is_error(&reply, "ERR Library not found");
        let outcome = if is_absent { WriteOutcome::Applied } else { fate(&reply)? };
        io.ledger().functions[own].changes[version].1 = outcome;
        for key in (0..KEYS).filter(|_| outcome == WriteOutcome::Applied) {
            fate(&io.ask(vec![command(&format!("SET format/{own}/{key} {version}"))]).await?)?;
        }
        // A call shows stale code only until the next change begins.
        let pause = io.dice.below(SECONDS);
        io.sleep(pause).await;
    }
    Ok(())
}

pub(super) async fn call(mut io: Connection) -> Check {
    while io.think().await {
        let libraries = io.ledger().functions.len();
        if libraries == 0 {
            continue;
        }
        let library = io.dice.index(libraries);
        let changes = io.ledger().functions[library].changes.clone();
        let oldest = changes.iter().rposition(|(_, it)| *it == WriteOutcome::Applied).unwrap_or(0);
        let argument = if io.dice.coin() { " write" } else { "" };
        let line = format!("FCALL f{library} 1 format/{library}/{}{argument}", io.dice.below(KEYS));
        let commands = match io.dice.below(3) {
            0 => transaction([line]),
            1 => vec![command("EXISTS absent/0"), command(&line)],
            _ => vec![command(&line)],
        };
        let reply = match io.ask(commands).await? {
            Reply::Array(mut replies) if replies.len() == 1 => replies.remove(0),
            reply => reply,
        };
        ensure!(
            !matches!(reply, Reply::Integer(..0)),
            Linearizable,
            "replaced code of f{library} has run on the data of a later version, and returned {reply:?}"
        );
        let version = match &reply {
            reply if is_error(reply, "ERR Function not found") => None,
            reply if fate(reply)? == WriteOutcome::Applied => Some(number(reply)? as usize),
            _ => continue,
        };
        let changes = io.ledger().functions[library].changes.clone();
        let mut possible =
            changes.iter().enumerate().skip(oldest).filter(|(_, it)| it.1 != WriteOutcome::Never);
        ensure!(
            possible.any(|(at, (loads, _))| loads.then_some(at) == version),
            Linearizable,
            "f{library} returned {reply:?} after change {oldest} of {changes:?} was acknowledged"
        );
        if version.is_some() {
            io.ledger().count("functions_called");
        }
    }
    Ok(())
}
