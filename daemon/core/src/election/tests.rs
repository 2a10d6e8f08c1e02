//! Elections among simulated replicas, over a matrix of links, in virtual time.

mod bench;
mod faults;
mod harness;
mod reads;
mod rest;
mod rules;
mod stable;
