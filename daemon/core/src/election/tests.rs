//! Elections among simulated replicas, over a matrix of links, in virtual time.

mod bench;
mod faults;
mod harness;
mod quiescence;
mod reads;
mod rules;
mod stable;
