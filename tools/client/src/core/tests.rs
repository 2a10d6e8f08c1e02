//! The client against fake daemons, over real links, in virtual time.

mod calls;
mod changes;
mod chaos;
pub(crate) mod cluster;
mod fake;
mod map;
mod outcomes;
mod routing;
mod selection;
mod tasks;
mod transactions;
