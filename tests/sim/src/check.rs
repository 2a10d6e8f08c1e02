//! The checked properties and their checkers.

pub(crate) mod cycles;
pub(crate) mod excuses;
mod hosts;
pub(crate) mod journal;
pub(crate) mod linear;
pub(crate) mod maps;
pub(crate) mod medium;
pub(crate) mod mirrors;
pub(crate) mod model;
pub(crate) mod orders;
pub(crate) mod reference;
pub(crate) mod references;
pub(crate) mod replica;
#[cfg(test)]
mod tests;
pub(crate) mod views;
pub(crate) mod witness;

use std::fmt;

/// A checked property (docs/internals/testing.md#checked-properties).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Property {
    /// Histories are linearizable.
    Linearizable,
    /// Every index of a log has one entry, the same on all replicas.
    Log,
    /// Promises and accepted rounds never decrease, and no ballot is used for two terms of leadership.
    Ballot,
    /// Every (session, seq) has at most one effect, and its reply reports that effect.
    Once,
    /// All replicas have the same state after applying the same log index.
    Apply,
    /// Replies contain only complete values that a client wrote.
    Integrity,
    /// A write that is reported as failed never takes effect.
    Definite,
    /// At most one cluster is ever bootstrapped.
    Founding,
    /// Each epoch has exactly one partition map, and epochs never decrease.
    Configuration,
    /// No live node is removed, and after healing all nodes agree on the members.
    Membership,
    /// No plan gives one host a majority of a group, given enough hosts.
    Host,
    /// A durable node syncs its votes before it sends them, and power cuts alone corrupt nothing.
    Durable,
    /// No key expires early or late, or reappears after expiry, and expired keys are freed.
    Expiry,
    /// Every increment counts exactly once.
    Counter,
    /// Transfers keep the total of all accounts.
    Bank,
    /// Transactions are strictly serializable.
    Cycle,
    /// After healing no transaction keeps a key locked, and no large commit leaves parts or records.
    Unlocked,
    /// Listings are ordered and complete.
    Listing,
    /// Watchers see every change once, in order per key.
    Watch,
    /// Holders of a named lock exclude each other.
    Lock,
    /// A backup matches the cluster's state at one instant, and contains no partial transaction.
    Cut,
    /// A large commit changes all of its keys, each as a whole, or none.
    Atomic,
    /// Commands on collections reply as a plain model does.
    Model,
    /// Acknowledged jobs remain or are delivered, in order, and only redelivery repeats them.
    Queue,
    /// Subscribers see only committed messages, once and without gaps.
    Messages,
    /// No revoked secret returns, no change of the configuration is lost, and no rotation cuts off a node.
    Secrets,
    /// After healing the cluster makes progress.
    Live,
    /// Commands on healthy partitions succeed under bounded contention. Unlike `Live`, this counts in mutation runs.
    Progress,
    /// Under a steady load, splits and moves come to an end, and no split is made in vain.
    Settle,
    /// A replica is rebuilt under saturating writes, and no write fails meanwhile.
    Copy,
    /// A slightly lagging replica needs no snapshot, and an idle group frees its log.
    Tail,
    /// A split moves a bounded number of records per loop iteration.
    Step,
    /// An unvalidated address never receives more bytes than it sent.
    Amplification,
    /// Memory limits are respected.
    Memory,
    /// No assertion fails in the code under test.
    Assertion,
    /// The same seed produces the same run.
    Deterministic,
}

impl fmt::Display for Property {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Linearizable => "LIN",
            Self::Log => "LOG",
            Self::Ballot => "BAL",
            Self::Once => "ONCE",
            Self::Apply => "APPLY",
            Self::Integrity => "INTEGRITY",
            Self::Definite => "DEFINITE",
            Self::Founding => "FOUNDING",
            Self::Configuration => "CFG",
            Self::Membership => "MEMBER",
            Self::Host => "HOST",
            Self::Secrets => "SECRETS",
            Self::Durable => "DISK",
            Self::Expiry => "TTL",
            Self::Counter => "COUNT",
            Self::Bank => "BANK",
            Self::Cycle => "CYCLE",
            Self::Unlocked => "UNLOCK",
            Self::Listing => "LIST",
            Self::Watch => "WATCH",
            Self::Lock => "LOCK",
            Self::Cut => "CUT",
            Self::Atomic => "ATOMIC",
            Self::Model => "MODEL",
            Self::Queue => "QUEUE",
            Self::Messages => "PUBSUB",
            Self::Live => "LIVE",
            Self::Progress => "PROGRESS",
            Self::Settle => "SETTLE",
            Self::Copy => "COPY",
            Self::Tail => "TAIL",
            Self::Step => "STEP",
            Self::Amplification => "AMP",
            Self::Memory => "MEM",
            Self::Assertion => "ASSERT",
            Self::Deterministic => "DETERMINISTIC",
        })
    }
}

/// A property that did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The violated property.
    pub property: Property,
    /// A description of the evidence.
    pub what: String,
}

impl Violation {
    pub(crate) fn new(property: Property, what: impl Into<String>) -> Self {
        Self { property, what: what.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.what)
    }
}

/// Identifies an operation by its session and sequence number.
pub(crate) type SessionSeq = (haystack_wire::ids::SessionId, u64);

/// Whether a property held.
pub(crate) type Check = Result<(), Violation>;

/// Fails with a violation unless the condition holds.
macro_rules! ensure {
    ($holds:expr, $property:ident, $($what:tt)+) => {
        if !$holds {
            return Err($crate::check::Violation::new($crate::check::Property::$property, format!($($what)+)));
        }
    };
}

pub(crate) use ensure;
