//! Fault injection between groups and links, modeled on FoundationDB's "buggify".
//!
//! Consensus must stay safe if any of its messages is lost, duplicated or reordered. Perfect links hide these faults, so the
//! simulator injects them above the links. Without the `fault-injection` feature the injector is empty and does nothing.

#[cfg(feature = "fault-injection")]
mod enabled;

#[cfg(not(feature = "fault-injection"))]
pub(crate) use disabled::Injector;
#[cfg(feature = "fault-injection")]
pub(crate) use enabled::Injector;
#[cfg(feature = "fault-injection")]
pub use enabled::{FaultCounters, FaultRates};

#[cfg(not(feature = "fault-injection"))]
mod disabled {
    use bytes::Bytes;
    use haystack_wire::ids::NodeId;
    use haystack_wire::message::client::RequestBody;
    use haystack_wire::rng::Rng;

    #[derive(Debug)]
    pub(crate) struct Injector;

    impl Injector {
        pub(crate) fn new(_: Rng) -> Self {
            Self
        }

        pub(crate) fn copies(&mut self, _: NodeId, _: impl FnOnce() -> Bytes) -> usize {
            1
        }

        pub(crate) const fn copies_of_piece(&mut self) -> usize {
            1
        }

        pub(crate) const fn loses(&mut self) -> bool {
            false
        }

        pub(crate) const fn release(&mut self) -> Option<(NodeId, Bytes)> {
            None
        }

        pub(crate) const fn forgets_reply(&mut self) -> bool {
            false
        }

        pub(crate) const fn refuses(&mut self, _: &RequestBody) -> bool {
            false
        }
    }
}
