//! A model checker for the broadcast. It runs the real code through every execution within small bounds, under any loss,
//! duplication and reordering. docs/internals/model-checking.md lists the bounds, the properties and what is left out.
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
