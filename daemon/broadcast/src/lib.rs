//! Total order broadcast within one group of replicas: leader election and Sequence Paxos.

pub mod digest;
pub mod election;
pub mod paxos;
