//! Broadcast tests: per rule, under random faults, and with mutations.

mod decide;
mod flow;
mod harness;
mod lease;
mod mutations;
mod random;
mod rules;
mod slow;
mod solo;
