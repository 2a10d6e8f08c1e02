//! The RESP encoding of requests and replies.

mod chunks;
mod entry;
mod limit;
mod parser;
mod reply;
mod words;

pub use entry::StreamEntry;
pub use limit::{Limit, LimitError};
pub use parser::{Parsed, Parser, ProtocolError};
pub(crate) use reply::{NOT_AN_INTEGER, WRONG_TYPE};
pub use reply::{OK, Protocol, Reply, SYNTAX, echoed, unknown_subcommand, wrong_arity};
pub use words::{hex, lowercase, quote, size_of_words, split};
