//! The properties of membership, in a simulation of virtual time and a fair-loss network.

mod crash;
mod flat;
mod harness;
mod hostile;
mod identity;
mod parts;
