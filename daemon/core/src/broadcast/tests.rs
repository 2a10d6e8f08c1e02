//! The broadcast by rule, at random over a small deterministic network, and with planted mistakes.

mod decide;
mod flow;
mod harness;
mod lent;
#[cfg(feature = "mutations")]
mod mutations;
mod random;
mod rules;
mod slow;
mod solo;
