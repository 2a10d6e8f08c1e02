//! The limits of the Redis port (docs/reference/redis.md#limits).

use std::time::Duration;

/// Open connections of one daemon.
pub const CONNECTIONS_MAX: usize = 10_000;
/// The default time within which a command is answered. Jedis waits 2 s, and redis-py resends a command after 5 s.
pub const TIMEOUT: Duration = Duration::from_millis(1500);
/// Bytes of one request, and of the commands queued in one transaction.
pub const REQUEST_BYTES_MAX: usize = 8 << 20;
/// Words of one request.
pub const ARGUMENTS_MAX: usize = 32_768;
/// Bytes of an inline command.
pub const INLINE_BYTES_MAX: usize = 64 << 10;
/// Bytes of a request before authentication.
pub const ANONYMOUS_BYTES_MAX: usize = 16 << 10;
/// Bytes of the keys and values that one command, transaction or script reads, and of its reply.
pub const RESULT_BYTES_MAX: usize = 16 << 20;
/// Bytes that one connection may buffer in each direction. Clients write a whole pipeline before they read.
pub const CONNECTION_BYTES_MAX: usize = 64 << 20;
/// Bytes that all connections may buffer, and separately the values that all running commands may hold.
pub const BUFFERED_BYTES_MAX: usize = 256 << 20;
/// Keys of one command, transaction or script, commands of one transaction, and keys that one connection watches.
pub const KEYS_MAX: usize = haystack_wire::message::data::OPERATIONS_MAX;
/// Bytes of a pattern. Matching takes the product of the pattern's length and the key's.
pub const PATTERN_BYTES_MAX: usize = 512;
/// Bytes of a connection's name.
pub const NAME_BYTES_MAX: usize = 1024;
/// Bytes of each of the caches of scripts and of cursors.
pub const CACHE_BYTES_MAX: usize = 16 << 20;
/// Processor time of one script.
pub const SCRIPT_TIME_MAX: Duration = Duration::from_millis(100);
/// Memory of one script, including its garbage.
pub const SCRIPT_BYTES_MAX: usize = 32 << 20;
