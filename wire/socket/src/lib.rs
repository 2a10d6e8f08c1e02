//! UDP I/O for the daemon, the client library and `haystack-bench`: a socket whose sends never wait, source address
//! selection, and batched system calls.

mod errors;
mod intake;
mod outflow;
mod pktinfo;
mod socket;
mod sources;
mod spill;

pub use errors::{bind_with_fallback, is_family_unsupported, is_mtu_probe_failure, send_error_hint};
pub use intake::Intake;
pub use outflow::{Departure, Outflow};
pub use socket::{SOCKET_BUFFER, Socket, keep_whole};
