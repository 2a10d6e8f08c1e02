//! The behavior of the Redis port in virtual time, as a client sees it (docs/internals/testing.md#virtual-time).
//!
//! A test reads like one of real daemons, but time passes only while it waits. So the default deadlines apply on any
//! host, each run is the same, and every replica is compared with the reference log throughout.
//!
//! To bound a command's cost, count its log entries and the bytes on the network with `Store::work`. The daemons have the
//! storage, key and redelivery of `haystackctl init`, or none of those with `HAYSTACK_IN_MEMORY=1`. The suite
//! `simulations` runs both.

mod acl;
mod backlogs;
mod bad_input;
mod batching;
mod blind_writes;
mod blocking;
mod bulk;
mod caches;
mod changes;
mod contention;
mod copies;
mod costs;
mod databases;
mod deadlines;
mod diagnosis;
mod errors;
mod expiry;
mod failover;
mod field_expiry;
mod flushes;
mod full;
mod functions;
mod grants;
mod groups;
mod idle;
mod idle_times;
mod inspection;
mod limits;
mod listings;
mod long_reads;
mod majority;
mod monitor;
mod pipe;
mod pubsub;
mod resends;
mod reserved;
mod searches;
mod shared_connections;
mod store;
mod streams_and_bits;
mod subsequences;
mod threads;
mod tickets;
mod transactions;
mod types;
mod unacked;
mod uncertain;
mod undeclared;
mod uses;

use haystack_kit::redis::{Frame, ask, check, each, encode, fill, load, read, run, scan, send};

use pipe::{Raw, call, reply};
use store::{Redelivery, Settings, Store, TOKEN, user};

/// One hash tag for each of four partitions.
const TAGS: [&str; 4] = ["{a}", "{b}", "{c}", "{d}"];
