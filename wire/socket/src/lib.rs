//! UDP I/O for the daemon, the client library and `haystack-bench`: a socket whose sends never wait, source address
//! selection, and batched system calls.
//!
//! # Contract
//!
//! A [`Socket`] carries the datagrams of the links over IPv4, IPv6 or both. [`Intake`] receives them in batches and
//! [`Outflow`] sends them in batches, with GRO and GSO where the kernel has them. Delivery is fair-loss: a datagram that
//! the kernel refuses is counted and dropped, and recovery is left to the links.
//!
//! # Invariants
//!
//! - No call blocks, and a destination that fills the send buffer does not hold up the others.
//! - Batching never changes a datagram's bytes or boundaries.
//! - Datagrams are not fragmented, except on loopback, because the links probe the path MTU themselves.
//! - A received IPv4 address is never IPv6-mapped, so a remote has one address on every kind of socket.
//!
//! # Where to start
//!
//! `socket.rs`, then `outflow.rs` and `intake.rs`. `spill.rs` explains how sends avoid a full buffer.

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
