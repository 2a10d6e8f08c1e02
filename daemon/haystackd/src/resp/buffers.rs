//! Counts the kernel's buffers of the connections that hold much (daemon/resp/src/connections/gateway/memory.rs).
//!
//! `TCP_NOTSENT_LOWAT` limits a socket's unsent output to about 256 KiB, and busy sockets are measured with `SO_MEMINFO`.
//! A connection that is closed for its memory is reset, which frees that output at once.

use std::collections::BTreeMap;
use std::os::fd::AsFd as _;
use std::time::Duration;

use haystack_allocator::{SocketMemory, socket_memory};
use haystack_resp::{ConnectionId, Gateway};
use haystack_wire::Instant;

use super::stream::Stream;
use crate::footprint;

/// The kernel takes further output only while less than this waits for its first transmission (tcp(7)). The rest stays in
/// the gateway, whose limits apply to it. Unlike a fixed send buffer, this does not slow down a distant client.
pub(super) const UNSENT_BYTES_MAX: u32 = 256 << 10;
/// A socket is measured after it has transferred this much, and watched while it holds this much.
const WATCHED_BYTES_MIN: usize = 32 << 10;
/// How often the watched sockets are measured. No event tells that a buffer has drained.
const REVIEW_PERIOD: Duration = Duration::from_millis(50);
/// How long a finished connection waits for its output to drain. In a shortage, a slow client is closed sooner.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct KernelBuffers {
    watched: BTreeMap<ConnectionId, SocketMemory>,
    review_at: Instant,
}

const fn total(memory: SocketMemory) -> u64 {
    (memory.sending + memory.receiving) as u64
}

impl KernelBuffers {
    #[inline]
    pub(super) fn note_transfer(
        &mut self,
        id: ConnectionId,
        stream: &mut Stream,
        bytes: usize,
        gateway: &mut Gateway,
    ) {
        stream.unmeasured += bytes;
        if stream.unmeasured >= WATCHED_BYTES_MIN {
            self.measure(id, stream, gateway);
        }
    }

    pub(super) fn measure(&mut self, id: ConnectionId, stream: &mut Stream, gateway: &mut Gateway) {
        stream.unmeasured = 0;
        let mut memory = socket_memory(stream.socket.as_fd());
        if memory.sending < WATCHED_BYTES_MIN {
            memory.sending = 0;
        }
        if self.forget(id).sending != memory.sending {
            gateway.set_socket_bytes(id, memory.sending);
        }
        // The receive buffer fills only after the gateway has stopped reading.
        if total(memory) >= WATCHED_BYTES_MIN as u64 || !gateway.wants_input(id) {
            footprint::note_socket(0, total(memory));
            self.watched.insert(id, memory);
        }
    }

    /// Whether a finished connection stays open, because the kernel holds much of its output. After a close, a shortage of
    /// memory could no longer free that.
    pub(super) fn awaits_drain(&self, now: Instant, id: ConnectionId, stream: &mut Stream) -> bool {
        self.watched.get(&id).is_some_and(|memory| memory.sending > 0)
            && now < *stream.drain_by.get_or_insert(now + DRAIN_TIME_MAX)
    }

    /// Stops watching a socket, and returns what it held.
    pub(super) fn forget(&mut self, id: ConnectionId) -> SocketMemory {
        self.watched
            .remove(&id)
            .inspect(|memory| footprint::note_socket(total(*memory), 0))
            .unwrap_or_default()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        (!self.watched.is_empty()).then_some(self.review_at)
    }

    /// The sockets that must be measured again.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<ConnectionId> {
        if self.poll_timeout().is_none_or(|at| now < at) {
            return Vec::new();
        }
        self.review_at = now + REVIEW_PERIOD;
        self.watched.keys().copied().collect()
    }
}
