//! Redis gateways on the clients' hosts, with their workloads and checkers (docs/internals/testing.md#redis-gateways).

mod caches;
mod call;
pub(crate) mod connection;
mod dependencies;
mod driver;
pub(crate) mod events;
mod groups;
mod histories;
mod interpreters;
mod ledger;
pub(crate) mod libraries;
mod messages;
mod models;
mod queues;
pub(crate) mod replies;
mod roles;
mod sequences;
mod socket;
mod threads;
mod units;
pub(crate) mod wakeups;
pub(crate) mod workloads;

use crate::scenario::gateways::Gateways;
pub(crate) use driver::Driver;
pub(crate) use ledger::Ledger;
