//! Layer 2: what each command means, as a function on a private copy of its keys.

pub(crate) mod access;
pub(crate) mod blocking;
pub(crate) mod claims;
pub(crate) mod context;
mod encoding;
pub(crate) mod event_classes;
mod families;
pub(crate) mod family;
mod float;
pub(crate) mod glob;
pub(crate) mod native;
pub(crate) mod op;
pub(crate) mod pubsub;
pub mod script;
pub(crate) mod stateless;
pub(crate) mod table;
pub(crate) mod view;
