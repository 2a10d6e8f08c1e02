//! Tests of links on a small simulated network in virtual time.

mod batches;
mod bounds;
mod clients;
mod flow;
mod gossip;
mod handshake;
mod harness;
mod hostile;
mod key_limit;
mod migration;
mod mtu;
mod perfect;
mod rekey;
