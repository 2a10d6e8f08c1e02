//! Redis gateways on the clients' hosts, with their workloads and checkers (docs/internals/testing.md#redis-gateways).

mod connection;
mod driver;
mod ledger;
pub(crate) mod workloads;

use crate::scenario::gateways::Gateways;
pub(crate) use driver::Driver;
pub(crate) use ledger::Ledger;
