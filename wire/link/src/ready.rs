//! Round-robin scheduling of links that have data to send.

use std::collections::VecDeque;

use super::LinkId;

/// Maximum consecutive datagrams from one link: one GSO batch.
const BURST: u32 = 16;

/// The links that may have something to send. Peers and clients take turns, so that no peer waits for thousands of clients.
#[derive(Debug, Default)]
pub(super) struct Ready {
    peers: VecDeque<LinkId>,
    clients: VecDeque<LinkId>,
    /// Whether the current link comes from the client queue.
    client_next: bool,
    /// Datagrams sent in the current burst.
    burst: u32,
}

impl Ready {
    pub(super) fn push(&mut self, id: LinkId, of_client: bool) {
        if of_client { self.clients.push_back(id) } else { self.peers.push_back(id) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.peers.is_empty() && self.clients.is_empty()
    }

    const fn queue(&mut self) -> &mut VecDeque<LinkId> {
        if self.client_next { &mut self.clients } else { &mut self.peers }
    }

    /// Whether the current link is in the middle of a burst.
    pub(super) const fn is_in_burst(&self) -> bool {
        self.burst > 0 && self.burst < BURST
    }

    /// The link that sends next.
    pub(super) fn first(&mut self) -> Option<LinkId> {
        if self.burst >= BURST {
            self.queue().rotate_left(1);
            self.pass();
        }
        // A newly queued link does not interrupt a burst.
        self.client_next = self.peers.is_empty() || self.client_next && !self.clients.is_empty();
        self.queue().front().copied()
    }

    /// Counts a datagram towards the current burst.
    pub(super) const fn sent(&mut self) {
        self.burst += 1;
    }

    /// Dequeues the current link, which has nothing more to send.
    pub(super) fn pop(&mut self) {
        self.queue().pop_front();
        self.pass();
    }

    const fn pass(&mut self) {
        self.burst = 0;
        self.client_next = !self.client_next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_and_clients_alternate() {
        let mut ready = Ready::default();
        (0..1000).for_each(|id| ready.push(LinkId(id), true));
        let mut order = Vec::new();
        for turn in 0..6 {
            if turn == 1 {
                (2000..2002).for_each(|id| ready.push(LinkId(id), false));
            }
            order.extend(ready.first().map(|id| id.0));
            ready.pop();
        }
        assert_eq!(order, [0, 2000, 1, 2001, 2, 3]);
    }

    #[test]
    fn newly_ready_link_does_not_interrupt_a_burst() {
        let mut ready = Ready::default();
        ready.push(LinkId(1), true);
        let mut order = Vec::new();
        for turn in 0..BURST + 2 {
            order.extend(ready.first().map(|id| id.0));
            ready.sent();
            if turn == 4 {
                ready.push(LinkId(2), false);
            }
        }
        assert_eq!(order, [[1; BURST as usize].as_slice(), &[2, 2]].concat());
    }

    #[test]
    fn busy_link_yields_after_each_burst() {
        let mut ready = Ready::default();
        [(1, true), (2, false), (3, false)].into_iter().for_each(|(id, of)| ready.push(LinkId(id), of));
        let mut sent = [0; 4];
        for _ in 0..8 * BURST {
            let first = ready.first().unwrap();
            sent[first.0 as usize] += 1;
            ready.sent();
        }
        assert_eq!(sent, [0, 4 * BURST, 2 * BURST, 2 * BURST]);
    }
}
