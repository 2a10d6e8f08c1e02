//! The limits of the Redis port (docs/reference/limits.md#redis-port).

use std::time::Duration;

/// The most open connections per daemon.
pub const CONNECTIONS_MAX: usize = 10_000;
/// The default time within which a command is answered. It outlasts a 2 s stall, and go-redis resends after 3 s.
pub const TIMEOUT: Duration = Duration::from_millis(2700);
/// The most bytes in one request, and in all commands queued in one transaction.
pub const REQUEST_BYTES_MAX: usize = 8 << 20;
/// The most words in one request.
pub const ARGUMENTS_MAX: usize = 65_536;
/// The most bytes in an inline command.
pub const INLINE_BYTES_MAX: usize = 64 << 10;
/// The most bytes in a request before authentication.
pub const ANONYMOUS_BYTES_MAX: usize = 16 << 10;
/// Bytes of the keys and values that one command, transaction or script reads, and of its reply.
pub const RESULT_BYTES_MAX: usize = 16 << 20;
/// Bytes that one connection may buffer in each direction. Clients write a whole pipeline before they read.
pub const CONNECTION_BYTES_MAX: usize = 64 << 20;
/// Bytes that all connections may buffer, and separately the values that all running commands may hold.
pub const BUFFERED_BYTES_MAX: usize = 256 << 20;
/// The limit on keys per command, transaction or script, and on watches per connection.
pub const KEYS_MAX: usize = haystack_wire::message::data::KEYS_MAX;
/// The most bytes in the blocked commands of one daemon. Its threads get equal shares.
pub const BLOCKED_BYTES_MAX: usize = 64 << 20;
/// The bytes that each awaited key adds to a blocked command.
pub const BLOCKED_KEY_BYTES: usize = 512;
/// Blocking pops pause while a gateway has this many bytes of elements to put back, or of claims to clear.
pub const RETURNED_BYTES_MAX: usize = 64 << 20;
/// The most commands in one transaction.
pub const COMMANDS_MAX: usize = 2 * KEYS_MAX;
/// The most bytes in a glob pattern. Matching time grows with the pattern's length times the key's.
pub const PATTERN_BYTES_MAX: usize = 512;
/// The most bytes in a connection's name.
pub const NAME_BYTES_MAX: usize = 1024;
/// The capacity in bytes of the script cache, and of the cursor cache.
pub const CACHE_BYTES_MAX: usize = 16 << 20;
/// The CPU time limit of a script with little input.
pub const SCRIPT_TIME_MAX: Duration = Duration::from_millis(100);
/// The memory limit of a script with little input, including its garbage.
pub const SCRIPT_BYTES_MAX: usize = 32 << 20;
/// A script's limits grow by one step for each such amount of input: its arguments and the values of its keys.
pub const SCRIPT_STEP_INPUT_BYTES: usize = 16 << 10;
/// The CPU time that one step adds.
pub const SCRIPT_STEP_TIME: Duration = Duration::from_millis(16);
/// The memory that one step adds. Decoded JSON takes up to 40 times the size of its text.
pub const SCRIPT_STEP_BYTES: usize = 1 << 20;
/// The most steps by which a script's limits grow.
pub const SCRIPT_STEPS_MAX: usize = 64;
/// The most elements of a collection that one command reads.
pub const READ_ROWS_MAX: u64 = 200_000;
/// The most elements of a list that one command searches. Other writers of the list may wait meanwhile.
pub const SEARCHED_ROWS_MAX: u64 = 2_000_000;
/// How often a command, transaction or script may run again because it needs data that it has not read yet.
pub const PASSES_MAX: u32 = 1000;
/// The most bytes in the name of a channel.
pub const CHANNEL_BYTES_MAX: usize = 8 << 10;
/// The bytes that the subscriptions of one daemon may count for. One connection may use half of that.
pub const SUBSCRIPTION_BYTES_MAX: usize = 128 << 20;
/// A subscriber is disconnected instead of having more unread bytes than this.
pub const SUBSCRIBER_BYTES_MAX: usize = 32 << 20;
