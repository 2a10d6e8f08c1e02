//! Layer 1: the RESP encoding of requests and replies.

pub(crate) mod chunks;
pub(crate) mod entry;
pub(crate) mod limit;
pub(crate) mod parser;
pub(crate) mod reply;
pub(crate) mod words;
