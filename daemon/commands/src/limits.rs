//! The limits of the Redis port (docs/reference/limits.md#redis-port).

use std::time::Duration;

use haystack_wire::message::client::VALUE_LIMIT;
use haystack_wire::message::data::TRANSACTION_BYTES_MAX;
use serde::{Deserialize, Serialize};

pub use crate::lane::{Lane, Policy};

/// The default limit on open connections per daemon, if files and memory suffice. The limits on blocked commands and on the
/// reply of `CLIENT LIST` leave room for this many.
pub const CONNECTIONS_DEFAULT: usize = 65_536;
/// The default limit of Redis. Applications may count on this many connections.
pub const CONNECTIONS_USUAL: usize = 10_000;
/// The default time within which a command is answered. It outlasts a 2 s stall, and go-redis resends after 3 s.
pub const TIMEOUT: Duration = Duration::from_millis(2700);
/// The bytes that even the smallest daemon allows in one request, and in all commands queued in one transaction.
pub const REQUEST_BYTES_MAX: usize = 8 << 20;
/// The most words in a request that is no command on data or script. Even the smallest daemon allows this many in any.
pub const ARGUMENTS_MAX: usize = 65_536;
/// The most bytes in an inline command.
pub const INLINE_BYTES_MAX: usize = 64 << 10;
/// The most bytes in a request before authentication.
pub const ANONYMOUS_BYTES_MAX: usize = 16 << 10;
/// The most different passwords that wait for their slow hash, per daemon.
pub const PASSWORDS_WAITING_MAX: usize = 64;
/// The most bytes in a reply that the bulk lane does not produce.
pub const RESULT_BYTES_MAX: usize = 16 << 20;
/// Bytes that one connection may buffer in each direction. Clients write a whole pipeline before they read.
pub const CONNECTION_BYTES_MAX: usize = 64 << 20;
/// The most bytes in the optimistic transactions of the ordinary lane. Beyond that, large ones move to the bulk lane.
pub const TXN_BYTES_MAX: usize = 256 << 20;
/// The limit on keys per command, transaction or script, and on watches per connection.
pub const KEYS_MAX: usize = haystack_wire::message::data::KEYS_MAX;
/// The most bytes in the blocked commands of one daemon.
pub const BLOCKED_BYTES_MAX: usize = 64 << 20;
/// The bytes that each awaited key adds to a blocked command.
pub const BLOCKED_KEY_BYTES: usize = 512;
/// Blocking pops pause while a gateway has this many bytes of elements to put back, or of unacknowledged deliveries to clear.
pub const RETURNED_BYTES_MAX: usize = 64 << 20;
/// The commands that even the smallest daemon allows in one transaction.
const COMMANDS_MIN: usize = 2 * KEYS_MAX;
/// The most bytes in a glob pattern. Matching time grows with the pattern's length times the key's.
pub const PATTERN_BYTES_MAX: usize = 512;
/// A longer HyperLogLog counter gets the dense encoding. This is the default of Redis's `hll-sparse-max-bytes`.
pub const SPARSE_COUNTER_BYTES_MAX: usize = 3000;
/// The most bytes in a connection's name.
pub const NAME_BYTES_MAX: usize = 1024;
/// The capacity in bytes of each cache: of scripts, of cursors, and of right and of wrong passwords.
pub const CACHE_BYTES_MAX: usize = 16 << 20;
/// The most scripts that `SCRIPT LOAD` keeps for each database, and for all of them together. It forgets the oldest.
pub const LOADED_SCRIPTS_MAX: usize = 1024;
/// The same in bytes.
pub const LOADED_BYTES_MAX: usize = 4 << 20;
/// The most bytes in the function libraries of one owner.
pub const REGISTRY_BYTES_MAX: usize = 1 << 20;
/// The CPU time limit of a script with little input.
pub const SCRIPT_TIME_MAX: Duration = Duration::from_millis(100);
/// A script's limits grow by one step for each such amount of input: its arguments and the values of its keys.
pub const SCRIPT_STEP_INPUT_BYTES: usize = 16 << 10;
/// The CPU time that one step adds.
pub const SCRIPT_STEP_TIME: Duration = Duration::from_millis(16);
/// The memory that one step adds. Decoded JSON takes up to 40 times the size of its text.
pub const SCRIPT_STEP_BYTES: usize = 1 << 20;
/// The most steps by which a script's limits grow.
pub const SCRIPT_STEPS_MAX: usize = 64;
/// The most bytes in the name of a channel.
pub const CHANNEL_BYTES_MAX: usize = 8 << 10;
/// The bytes that the subscriptions of one daemon may count for. One connection may use half of that.
pub const SUBSCRIPTION_BYTES_MAX: usize = 128 << 20;
/// The memory for the keys that a daemon's clients cache.
pub const TRACKING_BYTES_MAX: usize = 256 << 20;
/// A subscriber is disconnected instead of having more unread bytes than this.
pub const SUBSCRIBER_BYTES_MAX: usize = 32 << 20;
/// The most keys or elements that a unit of the bulk lane names or changes.
pub const BULK_ITEMS_MAX: usize = 1_000_000;
/// The most elements of a collection that a command of such a unit reads or pops.
pub const BULK_READ_ROWS_MAX: u64 = 2_000_000;
/// The most bytes that such a unit sends or writes: 128 MiB of values, and room for names.
pub const BULK_BYTES_MAX: usize = 136 << 20;
/// The most entries that one command delivers to a consumer. It leaves the rest for the next call, since a refusal would
/// stop the consumers of a backlog for good.
pub const DELIVERED_ENTRIES_MAX: u64 = 100_000;
/// The same on a full store, whose overdraft must hold their pending entries.
pub const DELIVERED_ENTRIES_WHEN_FULL: u64 = 500;
/// Such a command also stops once its reply has this many bytes.
pub const DELIVERED_BYTES_MAX: u64 = 32 << 20;
/// A reply or message of this size is not copied for each connection.
pub const SHARED_BYTES_MIN: usize = 2 << 20;
/// A shorter reply returns as it is.
pub const ENCODED_BYTES_MIN: usize = 64 << 10;
/// The most scripts that the bulk lane runs at once.
pub const BULK_INTERPRETERS_MAX: usize = 8;
/// The default CPU time limit of a script in the bulk lane.
pub const SCRIPT_TIMEOUT: Duration = Duration::from_secs(5);

/// What one command, transaction or script may do in a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The most keys that a unit names.
    pub keys: usize,
    /// The most keys that a unit uses, including those that a script only looks for.
    pub probed_keys: usize,
    /// The most keys that a unit writes in one log entry. In the bulk lane, more take a large commit.
    pub entry_keys: usize,
    /// The most elements of a collection that one command reads.
    pub read_rows: u64,
    /// The most elements of a list that one command searches. Other writers of the list may wait meanwhile.
    pub searched_rows: u64,
    /// The most rows that a unit changes. In the bulk lane, the two rows of a sorted set's member count as one.
    pub edited_rows: u64,
    /// The most entries that one command delivers to a consumer.
    pub delivered_entries: u64,
    /// The bytes in the reply after which such a command stops.
    pub delivered_bytes: u64,
    /// The most bytes that a unit reads, and in its reply.
    pub result_bytes: usize,
    /// The most bytes that a unit writes.
    pub commit_bytes: usize,
    /// The most bytes in a unit's messages and keyspace notifications.
    pub message_bytes: usize,
    /// A script's CPU time. Outside the bulk lane, it grows with the script's input.
    pub script_time: Duration,
    /// A script's memory, including its garbage. It grows like the time.
    pub script_bytes: usize,
    /// How often a unit may run again because it needs data that it has not read yet.
    pub passes: u32,
    /// Whether a unit may remove ranges of rows without reading them.
    pub allows_cuts: bool,
    /// Whether a unit may rename a long string, or move a collection to another slot, without reading it. The ordinary lane
    /// allows that for each transaction that lies in one partition.
    pub allows_moves: bool,
    /// Whether a unit reads and writes only parts of long strings. A large commit cannot hold such writes.
    pub allows_patches: bool,
    /// The lane that has these limits.
    pub lane: Lane,
}

impl Limits {
    /// The limits of the ordinary lane. They keep a unit from occupying a gateway or a leader for more than about 20 ms.
    pub const SMALL: Self = Self {
        keys: 4096,
        // BullMQ deletes jobs in batches of 1,000, and looks for six keys of each.
        probed_keys: 8192,
        entry_keys: KEYS_MAX,
        read_rows: 32_768,
        searched_rows: 2_000_000,
        edited_rows: 8192,
        delivered_entries: DELIVERED_ENTRIES_MAX,
        delivered_bytes: DELIVERED_BYTES_MAX,
        result_bytes: 4 << 20,
        commit_bytes: TRANSACTION_BYTES_MAX,
        message_bytes: VALUE_LIMIT,
        script_time: SCRIPT_TIME_MAX,
        script_bytes: 32 << 20,
        passes: 1000,
        allows_cuts: false,
        allows_moves: false,
        allows_patches: true,
        lane: Lane::Ordinary,
    };

    /// The limits of the bulk lane.
    pub const fn large(script_time: Duration, script_bytes: usize) -> Self {
        Self {
            keys: BULK_ITEMS_MAX,
            // Queue libraries delete up to eight optional keys for each job.
            probed_keys: 8 * BULK_ITEMS_MAX,
            // Each key may need a condition too.
            entry_keys: KEYS_MAX / 2,
            read_rows: BULK_READ_ROWS_MAX,
            searched_rows: 20_000_000,
            edited_rows: BULK_ITEMS_MAX as u64,
            // 256 MiB of elements, and up to 64 bytes for the subkey and the framing of each.
            result_bytes: (256 + 128) << 20,
            commit_bytes: BULK_BYTES_MAX,
            message_bytes: BULK_BYTES_MAX,
            script_time,
            script_bytes,
            allows_cuts: true,
            allows_moves: true,
            allows_patches: false,
            lane: Lane::Bulk,
            ..Self::SMALL
        }
    }

    /// How the lane that has these limits runs its units.
    #[inline]
    pub const fn policy(&self) -> Policy {
        self.lane.policy()
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self::SMALL
    }
}

/// What a connection may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// The most words in one request.
    pub words: usize,
    /// The most bytes in one request, and in all commands queued in one transaction.
    pub bytes: usize,
    /// The most commands in one transaction.
    pub commands: usize,
    /// The words of a transaction that count only with their length. Each further one adds 32 bytes.
    pub free_words: usize,
    /// A request with more words is *large*: it reserves memory before it is read, and runs in the bulk lane.
    pub small_words: usize,
    /// A request or transaction with more bytes is large.
    pub small_bytes: usize,
}

/// The limits of a daemon's lanes and requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bulk {
    /// The limits of the ordinary lane.
    pub small: Limits,
    /// The limits of the bulk lane.
    pub large: Limits,
    /// What a connection may send.
    pub requests: RequestLimits,
    /// The memory that the daemon may use.
    pub memory_bytes: usize,
}

impl Bulk {
    /// The limits for a daemon that may use this much memory.
    pub fn new(memory_bytes: usize, script_time: Duration) -> Self {
        Self {
            small: Limits::SMALL,
            large: Limits::large(script_time, (memory_bytes / 5).clamp(96 << 20, 1 << 30)),
            requests: RequestLimits {
                // A field and a value for each element, and the command's options.
                words: (memory_bytes / 256).clamp(ARGUMENTS_MAX, 2 * BULK_ITEMS_MAX + 16),
                bytes: (memory_bytes / 4).clamp(REQUEST_BYTES_MAX, BULK_BYTES_MAX),
                commands: (memory_bytes / 1024).clamp(COMMANDS_MIN, BULK_ITEMS_MAX),
                free_words: (memory_bytes / 256).min(5 * BULK_ITEMS_MAX),
                small_words: 8192,
                small_bytes: VALUE_LIMIT,
            },
            memory_bytes,
        }
    }

    /// The memory that an optimistic transaction reserves for the answer to a read.
    pub fn answer_bytes(&self, value_limit: usize) -> usize {
        (self.memory_bytes / 128).clamp(value_limit.min(64 << 20), 64 << 20)
    }

    /// The number of the lane's interpreters. Together they may use two fifths of the memory.
    pub fn interpreters(&self) -> usize {
        (self.memory_bytes / 5 * 2 / self.large.script_bytes.max(1)).clamp(2, BULK_INTERPRETERS_MAX)
    }
}
