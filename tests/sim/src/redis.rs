//! Redis gateways on the clients' hosts, with their workloads and checkers.
//!
//! `--redis` runs two or three gateways beside a native client that watches keys and takes backups. The gateways suffer the
//! faults of clients, and their input is cut at random places. Their scripts run in the real interpreter, with delays and
//! aborts. Only some daemons have an executor, which fails separately from its node.
//!
//! In half of the seeds, the thresholds are so low that ordinary commands go to the bulk lane and become large commits. In
//! half of the seeds, a gateway has two or four threads. The messages between them are delayed, and one thread may stall.
//!
//! Each seed runs a random subset of the workloads. They check the documented guarantees for replies, errors, transactions,
//! queues, consumer groups, pub/sub, SCAN and listings in scripts, and compare collections with a plain model. Models of
//! client libraries resend in each known way, and must neither apply a write twice nor take a failure for a commit.
//!
//! A client with tracking must lose an overwritten value, or its connection, within 6.5 s of its gateway's running time.
//! That allows for 3 s of silence, after a last answer that was itself delayed for up to 3 s.
//!
//! The schedules in `lab/redis` also require progress under contention, and limit the round trips of common commands in
//! three zones.

mod caches;
mod call;
mod changes;
pub(crate) mod connection;
mod deadlines;
mod dependencies;
mod driver;
pub(crate) mod events;
mod fields;
pub(crate) mod flushes;
mod functions;
mod groups;
mod health;
mod histories;
mod interpreters;
mod ledger;
pub(crate) mod libraries;
mod listings;
mod lock_flushes;
mod messages;
mod models;
mod notifications;
mod policies;
mod queues;
pub(crate) mod replies;
mod reservations;
pub(crate) mod rings;
mod roles;
mod sequences;
mod sightings;
mod socket;
mod threads;
mod units;
pub(crate) mod wakeups;
pub(crate) mod workloads;

use crate::scenario::gateways::Gateways;
pub(crate) use driver::Driver;
pub(crate) use health::Health;
pub(crate) use ledger::Ledger;
