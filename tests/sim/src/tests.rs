//! Tests of whole simulations. They are unit tests, so that `cargo test` compiles the simulator only once.

mod map_traffic;
mod membership;
mod packet_loss;
mod recovery;
mod seeds;
mod transcripts;
mod wipe;
