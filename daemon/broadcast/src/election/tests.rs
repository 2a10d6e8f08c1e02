//! Election tests, on a simulated network with virtual time.

mod bench;
mod faults;
mod harness;
mod quiescence;
mod reads;
mod rules;
mod stable;
