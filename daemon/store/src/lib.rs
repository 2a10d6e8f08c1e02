//! A partition's state machine: an ordered map of byte keys to versioned values, and client sessions.
//!
//! # Contract
//!
//! [`Store::admit`] checks a command against the leader's applied state and local limits. A refused command is never
//! appended. [`Store::apply`] executes a decided entry and returns its reply. The store knows nothing of replication,
//! and does no I/O.
//!
//! # Invariants
//!
//! - [`Store::apply`] is authoritative and depends only on the log (not on limits, clocks or hash order), so all
//!   replicas give the same reply and have the same [`Store::digest`] at the same position.
//! - A session's command takes effect at most once, however often it is appended.
//! - A frozen snapshot keeps its contents while later entries are applied.
//!
//! # Where to start
//!
//! `machine.rs` defines [`Store`], and `machine/apply.rs` applies an entry. The layers below them are described in
//! docs/internals/architecture.md#the-store.
//!
//! # Outcomes
//!
//! | case | at admission | when applied |
//! |---|---|---|
//! | first time | appended | its effect, cached until acknowledged |
//! | retry, reply cached | the original reply, nothing appended | the original reply |
//! | session unknown, of whatever group | `SessionExpired` (appended if the session may be opened by an entry not applied yet), or as for a slot of another group | the same |
//! | `seq` 0, or below the session's or its own `ack_below` | `Refused(OutOfWindow)` | `SessionExpired` |
//! | `seq` at or beyond `ack_below + 64` | `Refused(OutOfWindow)` | `Refused(OutOfWindow)` |
//! | slot of another group | `Refused(WrongGroup)` | `Refused(WrongGroup)`, unless a reply is cached |
//! | undecodable command | `Refused(Malformed)` | `Refused(Malformed)`, on which the replica halts |
//! | CAS that fails on a value longer than a message | appended | `Refused(TooLarge)` |
//! | fence, reply cached | the reply, nothing appended | the reply |
//! | fence, nothing cached | appended | `NeverApplies`, cached as the reply of that `seq` |
//! | close, all replies acknowledged by it | appended | `SessionExpired`: the session is gone |
//! | close, other replies cached | `Refused(OutOfWindow)` | `Refused(OutOfWindow)` |
//!
//! An entry below the window is never applied. An earlier attempt may have been, but its reply was acknowledged and
//! dropped. The outcome is therefore `SessionExpired` ("may have applied, and cannot apply now"), although the session
//! stays open.
//!
//! `Refused` from `apply` means that this entry had no effect. A client reports failure only if *every* attempt was
//! refused, which is safe because an attempt that applied is never refused. For the same reason, cached replies are
//! looked up before the slot is checked. After a split ([`Store::divide`]), the new group has the replies for its
//! slots. The caller fills in the epoch of `WrongGroup`.
//!
//! A fence for `seq` also advances the session's window until it includes `seq`. This is safe because a client uses
//! `seq` only after it has received all replies below `seq - 63`.
//!
//! By closing a session, a client asserts that it has all replies. If an unacknowledged reply is still cached, the
//! close is refused, so that the operation can still be resolved. Attempts that arrive after a close find no session.
//!
//! A transaction is answered like a write. A write or call that meets a key which another transaction has locked has no
//! effect, and is `Refused(Overloaded)`. Deadlines, locks and watches are described in docs/internals/partitions.md#transactions.
//!
//! # Memory
//!
//! [`Store::bytes`] counts the blocks of records, and sessions and cached replies with a fixed overhead each
//! ([`SESSION_OVERHEAD`], [`REPLY_OVERHEAD`]). It differs between replicas, as their blocks do.
//!
//! At [`Limits::memory`], only writes that grow the state are refused as `Full`: a longer record, or a CAS whose reply may
//! retain a value. Unapplied entries ([`Pending`]) count with their
//! worst-case growth, and a request is credited with the replies that it acknowledges. DELETE, fences, and opening and
//! closing sessions stay allowed: their overhead is bounded by other limits, and they are needed to free memory.
//! Transactions that delete keys stay allowed too, and those that replace data may use [`Limits::overdraft`].
//!
//! If a session's cached replies would exceed [`Limits::pinned`] bytes of values, a CAS that may fail is refused as
//! `Overloaded` until the client acknowledges some. At most [`Limits::sessions`] sessions are open, excluding those
//! inherited in a split. These limits apply only at admission, never in `apply`.
//!
//! # Snapshots
//!
//! [`Store::freeze`] only records the position. The first later change to a record or session copies its old form to an
//! overlay. [`Store::chunk`] merges overlay and live state in canonical order: sessions by ID, records by key. Parts
//! can be requested in any order, from any replica that froze the same state. Only one snapshot is frozen at a time:
//! `freeze` returns the existing one until [`Store::thaw`]. A split, or an overlay above [`Limits::overlay`] bytes,
//! discards the snapshot ([`Chunk::Gone`]). [`Restore`] rebuilds a store from the chunks.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | Fence keys | The bounds of a B+tree node's key range |

mod activity;
mod admit;
mod backup;
mod backups;
mod caches;
mod collections;
mod deadlines;
mod defrag;
mod digest;
mod field_rows;
mod fields;
mod frozen;
mod journal;
mod keyspace;
mod large;
mod layout;
mod leases;
mod limits;
mod locks;
mod machine;
mod named_locks;
mod origin;
mod overlays;
mod pending;
mod pins;
mod records;
mod remains;
mod replies;
mod reservations;
mod restore;
mod row_keys;
mod rows;
mod scopes;
mod sessions;
mod split_tree;
mod stats;
mod subscriptions;
mod tables;
mod tears;
mod tombstones;
mod tree;
mod watches;

#[cfg(test)]
mod tests;

pub use activity::Activity;
pub use admit::{Admitted, Admitter};
pub use backups::Backups;
pub use caches::{Recency, Rulebook};
pub use collections::{Collections, FETCH_BYTES_MAX, FetchBudget, LongStrings};
pub use defrag::Defrag;
pub use fields::Fields;
pub use frozen::{CHUNK_LIMIT, Chunk, FrozenId};
pub use journal::Journal;
pub use keyspace::{Keyspace, Listing, Obstacle, Page};
pub use large::LargeCommits;
pub use leases::Leases;
pub use limits::{Limits, PAGE_LIMIT, PINNED_LIMIT, RECORD_OVERHEAD, REPLY_OVERHEAD, SESSION_OVERHEAD};
pub use locks::Locks;
pub use machine::Store;
pub use overlays::Overlays;
pub use pending::{Admission, Pending};
pub use remains::Remains;
pub use restore::PieceDigest;
pub use restore::{Restore, RestoreError};
pub use rows::Rows;
pub use stats::StoreStats;
pub use subscriptions::ByPattern;
pub use tree::{Lookup, on_new_huge_page};
pub use watches::{Coverage, Watches};
