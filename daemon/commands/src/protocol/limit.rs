//! The errors that Redis does not have (docs/reference/limits.md#redis-port).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::limits::Limits;

macro_rules! limits {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// A reason to refuse a request that Redis would have run.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum Limit {
            $($(#[$doc])* $variant,)*
        }

        impl Limit {
            /// All limits, in the order of their discriminants.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The limit's label in metrics and logs.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

limits! {
    /// The size of a value, element, message, number or script.
    ValueSize = "value_size",
    /// The length of a key, channel, pattern or connection name.
    NameSize = "name_size",
    /// The bytes or words of a request or a queued transaction.
    RequestSize = "request_size",
    /// The number of keys used or watched.
    Keys = "keys",
    /// The elements that one command reads, searches or changes.
    Elements = "elements",
    /// The data that a unit reads, writes or returns in all.
    DataSize = "data_size",
    /// The rounds of reads that depend on each other.
    ReadRounds = "read_rounds",
    /// A unit's own work has used up its timeout.
    Duration = "duration",
    /// A script's processor time.
    ScriptTime = "script_time",
    /// A script's memory, or the size of what a Lua library produces.
    ScriptMemory = "script_memory",
    /// The store's memory.
    StoreFull = "store_full",
    /// A daemon's connections, or the memory of their buffers, blocked commands or subscriptions.
    Connections = "connections",
    /// A key with a reserved prefix.
    ReservedKey = "reserved_key",
    /// A command or Lua function that is missing, or not available in a transaction or script.
    Unsupported = "unsupported",
    /// An unknown subcommand, a fixed setting, or a question about the server. Libraries probe for these.
    Subcommand = "subcommand",
    /// A lost interpreter, or inconsistent data.
    Internal = "internal",
}

/// An error that Redis does not have.
///
/// No application expects one in the middle of a transaction or script. Unlike an ordinary error reply, it therefore
/// fails the whole unit without effect, and a script cannot catch it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitError {
    /// The limit that the request has met.
    pub limit: Limit,
    /// The error line, which begins with its code. It is logged, so it must not quote keys or values.
    pub text: Box<str>,
    /// Whether the bulk lane would refuse the request too, so that it need not wait for that lane's memory.
    is_final: bool,
}

impl Limit {
    /// The error with this line, as any type that can hold one.
    pub fn error<T: From<LimitError>>(self, text: impl Into<Box<str>>) -> T {
        LimitError { limit: self, text: text.into(), is_final: false }.into()
    }

    /// Like [`Self::error`], for a request that exceeds the limits of every lane.
    pub(crate) fn final_error<T: From<LimitError>>(self, text: impl Into<Box<str>>) -> T {
        LimitError { is_final: true, ..self.error(text) }.into()
    }

    /// The error of a script that was stopped for this reason.
    pub fn abort(self, reason: impl fmt::Display) -> LimitError {
        self.error(format!("ERR the script had no effect: {reason}"))
    }
}

impl LimitError {
    /// Whether the bulk lane has a higher limit than the one that this error reports.
    const fn is_of_lane(&self) -> bool {
        use Limit::{DataSize, Duration, Elements, Keys, ReadRounds, ScriptMemory, ScriptTime};
        !self.is_final
            && matches!(
                self.limit,
                Keys | Elements | DataSize | ReadRounds | Duration | ScriptTime | ScriptMemory
            )
    }

    /// Whether a lane with these limits leaves the request to the bulk lane.
    pub const fn moves_to_bulk_lane(&self, limits: &Limits) -> bool {
        limits.policy().escalates && self.is_of_lane()
    }

    /// Whether the request may succeed in the bulk lane. The native client refuses a long value in the same way as one
    /// beyond `value_limit`.
    pub fn escalates(&self) -> bool {
        self.is_of_lane() || self.limit == Limit::ValueSize && !self.is_final
    }

    /// The error of the transaction or script in which this one has occurred.
    pub fn of_whole_unit(&self) -> Self {
        const SUFFIX: &str = ". The whole transaction or script had no effect";
        Self { text: [self.text.trim_end_matches(SUFFIX), SUFFIX].concat().into(), ..*self }
    }
}

impl fmt::Display for LimitError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)
    }
}

impl std::error::Error for LimitError {}
