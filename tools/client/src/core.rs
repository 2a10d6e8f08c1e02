//! The sans-IO client: it consumes datagrams and the time, and produces datagrams and timer deadlines.
//!
//! The drivers and the simulator call the same methods of [`Client`], whose documentation is their contract.

#[doc(inline)]
pub use haystack_client_core::{
    AdminTarget, Answer, AnswerTime, Client, Completion, Config, DOWNLOAD_LIMIT, Limits, OPERATIONS_LIMIT,
    OpId, Operation, Stats, Timeouts, data,
};
