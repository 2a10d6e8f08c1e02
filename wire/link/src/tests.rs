//! Tests of links on a small simulated network in virtual time.

mod batches;
mod bottleneck;
mod bounds;
mod clients;
mod compatibility;
mod flow;
mod goodput;
mod gossip;
mod handshake;
mod harness;
mod hostile;
mod key_limit;
mod migration;
mod mtu;
mod perfect;
mod rekey;
