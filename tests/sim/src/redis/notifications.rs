//! A client that turns on keyspace notifications, which changes how all other workloads' writes commit, and subscribes to them.

use haystack_wire::database::Database;

use super::call::WriteOutcome;
use super::connection::{Connection, command};
use super::replies::fate;
use crate::check::{Check, ensure};

const CLASSES: [&str; 4] = ["EA", "KEA", "E$e", "Eglxe"];

/// Checks that only evicted keys are reported as evicted.
pub(super) async fn listen(mut io: Connection) -> Check {
    let enable =
        command(&format!("CONFIG SET notify-keyspace-events {}", CLASSES[io.dice.index(CLASSES.len())]));
    while io.think().await && fate(&io.ask(vec![enable.clone()]).await?)? != WriteOutcome::Applied {}
    while io.think().await && fate(&io.subscribe("__keyevent@*").await?)? != WriteOutcome::Applied {}
    while io.think().await {
        for (channel, name) in io.take_messages() {
            io.ledger().count("notifications_received");
            let reports_eviction = |it: &Database| channel == format!("__keyevent@{}__:evicted", it.number());
            if let Some(database) = Database::all().find(reports_eviction) {
                let is_evicted = io.ledger().evicted.contains(&database.key(&name));
                ensure!(is_evicted, Messages, "{channel:?} reports {name:?}, which was not evicted");
            }
        }
    }
    Ok(())
}
