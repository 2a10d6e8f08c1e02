//! Size limits that several families of messages share.

/// Longest key: 64 KiB.
pub const KEY_LIMIT: usize = 64 * 1024;
/// Longest value in one message: 1.5 MiB, so that a CAS with an expected and a new value of this size
/// fits one message of class 1 (4 MiB).
pub const VALUE_LIMIT: usize = 1536 * 1024;
/// Maximum size of an encoded command. It holds a CAS with the longest key and two values of [`VALUE_LIMIT`], and fits
/// in a class 1 message (4 MiB) with its headers.
pub const COMMAND_LIMIT: usize = 4 * 1024 * 1024 - 64 * 1024;
/// Maximum bytes of an encoded [`Call::Execute`](super::data::Call::Execute), and of its encoded
/// [`Decision`](super::data::Decision): 3.5 MiB, which holds a CAS of the longest values.
pub const TRANSACTION_BYTES_MAX: usize = 3584 * 1024;
/// Maximum bytes of a human-readable message; longer ones are truncated.
pub const TEXT_LIMIT: usize = 4096;
/// The longest value that any configuration allows.
pub const LARGE_VALUE_LIMIT: usize = 64 << 20;
/// The most bytes in a collection's metadata.
pub const METADATA_BYTES_MAX: usize = 128;
