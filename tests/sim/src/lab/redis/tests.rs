//! Scenarios for Redis gateways that have no mutation.

mod collections;
mod cuts;
mod guesses;
mod mailboxes;
mod port;
mod waiters;

use std::cell::RefCell;
use std::rc::Rc;

use haystack_resp::Reply;

use super::*;
use crate::lab;
use crate::phases::workloads::{await_gateways, for_each_gateway};
use crate::redis::connection::{Command, command, script, transaction};

/// Runs a task on a new connection until all gateways are idle, and returns its result.
fn run<T: 'static>(
    sim: &mut Cluster,
    gateway: usize,
    task: impl AsyncFnOnce(Connection) -> T + 'static,
) -> T {
    let result = Rc::new(RefCell::new(None));
    let slot = Rc::clone(&result);
    connect(sim, gateway, |io| async move {
        slot.replace(Some(task(io).await));
        Ok(())
    });
    await_gateways(sim, "the commands").unwrap();
    result.take().unwrap()
}

/// Sends a pipeline on a new connection, and returns its last reply.
fn ask(sim: &mut Cluster, gateway: usize, commands: Vec<Command>) -> Reply {
    run(sim, gateway, async |mut io| io.ask(commands).await.unwrap())
}

/// Splits a pipeline at semicolons.
fn commands(line: &str) -> Vec<Command> {
    line.split("; ").map(command).collect()
}

/// A reply in short form: an error is reduced to its code, and an array to its items.
fn summary(reply: &Reply) -> String {
    match reply {
        Reply::Array(items) => Vec::from_iter(items.iter().map(summary)).join(" "),
        Reply::Bulk(bytes) => format!("'{}'", bytes.escape_ascii()),
        Reply::Error(text) | Reply::Status(text) => text.split(' ').take(1).collect(),
        Reply::Integer(number) => number.to_string(),
        other => format!("{other:?}"),
    }
}

fn configure(sim: &mut Cluster, change: impl Fn(&mut Gateways)) {
    for_each_gateway(sim, |driver| {
        change(&mut driver.settings);
        Ok(())
    })
    .unwrap();
}
