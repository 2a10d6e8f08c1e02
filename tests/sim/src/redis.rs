//! Redis gateways on the clients' hosts, with their workloads and checkers (docs/internals/testing.md#redis-gateways).

pub(crate) mod connection;
mod driver;
pub(crate) mod events;
mod ledger;
pub(crate) mod replies;
mod sequences;
pub(crate) mod workloads;

use crate::scenario::gateways::Gateways;
pub(crate) use driver::Driver;
pub(crate) use ledger::Ledger;
