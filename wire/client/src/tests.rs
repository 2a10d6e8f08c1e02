//! The client against fake daemons, over real links, in virtual time.

mod changes;
mod chaos;
mod fake;
mod map;
mod outcomes;
mod routing;
mod selection;
mod tasks;
mod transactions;
