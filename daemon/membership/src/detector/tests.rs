//! Tests of failure detectors on a simulated network, in virtual time.

mod accuracy;
mod completeness;
mod harness;
mod rules;
