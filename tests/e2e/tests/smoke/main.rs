//! The few tests of real clusters that a plain `tests/run` includes. They cover what the README shows.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod basics;
mod leader_death;
mod readme;
