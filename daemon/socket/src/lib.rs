//! How datagrams enter and leave a daemon: its socket, and what the kernel takes in one call. A library of its own, so that
//! `haystack-bench` measures what daemons do.

mod intake;
mod outflow;
mod socket;

pub use intake::Intake;
pub use outflow::{Departure, Outflow};
pub use socket::{SOCKET_BUFFER, Socket, keep_whole};
