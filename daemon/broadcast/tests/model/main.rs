//! A model checker for the broadcast. It runs the real code through every execution within small bounds, under any loss,
//! duplication and reordering.
//!
//! # Where to start
//!
//! - `exhaustive` and `mutations` have the tests, and `bounds` explains their notation.
//! - `replica` drives one `Broadcast`, with a `disk` and `reads`. It checks the properties of one replica, and the `rules`.
//! - `graph` caches a replica's steps, `moves` combines them, and `search` visits the states of the group. Each reduction
//!   has a comment on why it loses no behavior, and `self_tests` compares the result with a search that has none.
//!
//! # Why not stateright
//!
//! Stateright needs states that are `Hash`. `Broadcast` is not even `Clone`, so `graph` would stay, and the crate could
//! replace only `search`. It recognizes a visited state by its hash, whereas this search must also skip a state whose
//! packets are a subset of another's. Its breadth-first search counts transitions, which here differ in length. It would also
//! add a dozen direct dependencies, among them a web server, to every build of the tests.
//!
//! # Running it
//!
//! ```text
//! cargo test -p haystack-broadcast --test model -- --nocapture
//! tests/run full-size -- --nocapture exhaustive:: mutations::
//! tests/run models -- --nocapture
//! ```
//!
//! The commands run ever larger bounds. They print each search's number of states, and a counterexample for each mutation.
//! On a 2 GHz Xeon, the largest bounds take about 8 minutes of processor time, and a search needs up to about 430 MiB.
//!
//! # Method
//!
//! A *step* is one input to one replica. A *state* is the state of each replica, and the set of messages sent so far. Three
//! reductions keep the search small:
//!
//! - A step that sends nothing new is postponed until its replica's next step, since no peer can observe it.
//! - A state is skipped if another has the same replica states and more messages.
//! - Messages of ballots below their receiver's stored promise are dropped. Each search verifies that they have no effect.
//!
//! A violation is printed as numbered steps. No execution within the same bounds violates any property in fewer steps. A
//! search also fails if it reaches its limit of states, if one of its entries is never decided, or if it misses an event
//! that it is meant to cover, such as a restart of each replica.
//!
//! # Properties
//!
//! | Property | Meaning |
//! |---|---|
//! | Agreement | Of any two logs that were ever decided, also before a restart, one is a prefix of the other |
//! | Validity | A decided entry is one of the proposals, unchanged, and is decided once |
//! | Stop-signs | No entry follows a stop-sign in its view, and the next view's entries come only after it |
//! | Reads | A read sees every entry that any replica had decided before it began |
//! | Rules | A stored promise never falls. A replica reports only what it has stored. A log changes only in the promised ballot, by a whole Sync or adoption or by growing |
//! | Assertions | No assertion of the broadcast fails |
//!
//! # What is not modelled
//!
//! The simulator covers these by random search:
//!
//! - **Larger bounds**, and combinations of features that `exhaustive` does not list.
//! - **Time and liveness.** Clocks stand still, so there are no leases, no expiry of snapshots, and no election rounds. The
//!   search chooses who campaigns.
//! - **The code of `haystack-core`.** The model restates its rules for read votes, leader checks, the read floor and
//!   closing a view. Their mutations are caught in that copy, which checks the rules but not the daemon's code for them.
//!   Read rounds are counted by the real election. The daemon's queues of reads are absent, and with them the mutations
//!   `ReadNonceReused`, `LaterRoundsConfirmed` and `VoteServesOthers`. So are sessions, splits and forced recovery.
//! - **Storage.** A sync is atomic, and a disk is never damaged, full or rolled back. Views are not combined with disks.
//! - **Batching and flow control.** A replica flushes after each input, and no window or buffer fills.
//! - **Snapshot transfers.** A snapshot is frozen at once, and a fetch either completes or never ends.
//! - **More than one view change.** Ballot numbers continue across views, whereas the daemon's start again. Departing
//!   replicas keep their state, so the model cannot catch `ClosedTooEarly`, which leaves a view stuck.

mod bounds;
mod disk;
mod entries;
mod exhaustive;
mod fingerprint;
mod graph;
mod moves;
mod mutations;
mod packet;
mod panics;
mod reads;
mod replica;
mod rules;
mod search;
mod self_tests;
mod step;
mod trace;
