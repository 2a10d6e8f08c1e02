//! Keeps a gateway's connections within the daemon's budget, and takes memory back from slow clients.
//!
//! The connections' *capacity* is the memory that they hold and could still get, and at least their guarantee. The
//! gateway responds in steps as they fill it:
//!
//! | Connections hold | Response |
//! |---|---|
//! | More than half of the capacity | Requests above 128 KiB count as large, so they are not read until they have memory. Beyond the guarantee, the gateway's caches shrink, and monitors with 1 MiB of unread lines are closed |
//! | Half of the capacity in optimistic transactions, or a sixteenth of the ceiling, or 256 MiB | Transactions above 16 KiB move to the bulk lane |
//! | Three quarters of the capacity in buffers | Of the subscribers that have fallen behind, the one with the largest buffers is closed |
//! | More than the capacity | Slow clients are closed. Beyond one more guarantee, a read with a reply of 64 KiB or more runs again in the bulk lane, where it waits for memory |
//! | More than the capacity and twice the guarantee | Connections are closed at once, unless all buffers fit into half of the guarantee: first those that have fallen behind, then the largest |
//!
//! Every kind of output counts alike, because each change to a connection is charged and checked before the next one.
//!
//! A client may write a whole pipeline before it reads, so a gateway cannot stop reading from one whose replies pile up.
//! Open connections, subscriptions and blocked commands last for any time. Their limits therefore follow from the memory
//! that the records leave, and do not vary with the running commands.
//!
//! Some uses have only a fixed limit, and no share of the budget: the walks of `KEYS` and `SCAN`, the queues of reads, a
//! leader's trackers, other daemons' subscriptions, and the part of a download that exceeds its transaction's reservation.

use std::time::Duration;

use haystack_commands::limits::TXN_BYTES_MAX;
use haystack_wire::Instant;

use super::Gateway;
use crate::connections::connection::{Connection, EVICTABLE_BYTES_MIN};
use crate::connections::shared::Shared;
use crate::execution::backend::ConnectionId;

/// How often a gateway that is busy, or holds much, looks at the budget. Other threads change it without notice.
const REVIEW_PERIOD: Duration = Duration::from_millis(50);
/// While memory is tight, a longer request counts as large. It then waits for its memory, and is not read meanwhile.
const TIGHT_REQUEST_BYTES: usize = 128 << 10;
/// While memory is needed elsewhere, each cache keeps the connections' guarantee divided by this.
const CACHE_DIVISOR: usize = 32;
/// The transactions of the ordinary lane may hold the daemon's memory divided by this.
const TXNS_DIVISOR: usize = 16;

impl Gateway {
    /// Sets the memory that the driver needs for each connection, such as that of TLS.
    pub fn set_stream_bytes(&mut self, bytes: usize) {
        self.shared.pool.capacity.write().stream_bytes = bytes;
        self.shared.memory.stream_bytes = bytes;
    }

    /// Sets the memory of the output that the kernel holds for a connection. Closing it must free that memory.
    pub fn set_socket_bytes(&mut self, id: ConnectionId, bytes: usize) {
        self.update(id, |connection, _| {
            connection.socket_bytes = if connection.life.is_abandoned() { 0 } else { bytes }
        });
    }

    pub(super) fn connections_max(&self) -> usize {
        self.shared.pool.connection_limit().count
    }

    /// The memory that changes with each command. The native client encodes a running command once more.
    const fn busy_bytes(&self) -> usize {
        let Shared { stats, executor, .. } = &self.shared;
        (stats.own.buffered_bytes + 2 * stats.own.running_bytes) as usize + executor.txns.bytes
    }

    #[inline]
    pub(super) fn enforce_memory_limit(&mut self) {
        if self.busy_bytes() > self.shared.memory.covered {
            self.fit_into_budget();
        }
    }

    /// Whether this gateway holds more than an equal part of this many bytes.
    const fn exceeds_part_of(&self, bytes: usize) -> bool {
        self.shared.memory.bytes() * self.shared.pool.gateways > bytes
    }

    pub(super) fn next_memory_review(&self) -> Option<Instant> {
        let memory = &self.shared.memory;
        self.exceeds_part_of(memory.guaranteed).then_some(memory.review_at)
    }

    /// Charges what changes slowly, and gives back what others need.
    #[cold]
    pub(super) fn review_memory(&mut self, now: Instant) {
        let Shared { memory, executor, functions, pool, index, .. } = &mut self.shared;
        memory.review_at = now + REVIEW_PERIOD;
        let is_needed = memory.is_borrowing() && (memory.is_tight() || pool.reservations.usage().1 > 0);
        let capacity = if is_needed { memory.guaranteed / CACHE_DIVISOR } else { usize::MAX };
        memory.cache_bytes = executor.trim_caches(capacity) + functions.trim(capacity);
        if *index == 0 {
            memory.cache_bytes += pool.scripts.trim(capacity);
            memory.cache_bytes += pool.cursors.write().trim(capacity);
        }
        self.fit_into_budget();
        if is_needed {
            for (id, _) in self.connections.iter().filter(|(_, it)| it.evictable_bytes() > 0) {
                self.shared.memory.holders.add(now, *id, false);
            }
        }
    }

    fn update_share(&mut self) {
        let Shared { memory, blocking, backend, index, tracking, watches, .. } = &self.shared;
        let subscriptions = if *index == 0 { backend.audience.local().read().weight } else { 0 };
        let standing = self.connections.len() * memory.connection_bytes()
            + memory.cache_bytes
            + blocking.bytes()
            + tracking.bytes()
            + watches.bytes()
            + subscriptions;
        if self.is_bulk_lane() {
            // Reservations cover this lane's transactions.
            self.shared.memory.cover(0, standing);
            self.shared.memory.covered = usize::MAX;
        } else {
            let busy = self.busy_bytes();
            self.shared.memory.cover(busy, standing);
            self.apply_capacity();
        }
    }

    /// Derives the limits of the ordinary lane. What exceeds them moves to the bulk lane, where it can wait for memory.
    pub(super) fn apply_capacity(&mut self) {
        let Shared { memory, config, executor, .. } = &mut self.shared;
        let request_bytes = if memory.is_tight() { TIGHT_REQUEST_BYTES } else { usize::MAX };
        memory.requests.small_bytes = config.bulk.requests.small_bytes.min(request_bytes);
        executor.txns.bytes_max =
            Some(TXN_BYTES_MAX.min(memory.capacity / 2).min(config.bulk.memory_bytes / TXNS_DIVISOR));
    }

    /// Adjusts the share. A deficit closes slow clients, once their pace is known. Only if that would be too late, this
    /// closes connections at once: those that are behind, and then those with the largest buffers.
    #[cold]
    fn fit_into_budget(&mut self) {
        loop {
            self.update_share();
            let Some(worst) = self.lagging_monitor().or_else(|| self.worst_connection()) else { return };
            self.evict(worst);
        }
    }

    /// Nothing paces the lines of a monitor, and it must not slow down the applications by making memory tight.
    fn lagging_monitor(&self) -> Option<ConnectionId> {
        let Shared { memory, pool, .. } = &self.shared;
        if !pool.monitors.is_active() || !memory.is_borrowing() || !memory.is_tight() {
            return None;
        }
        let monitors = self.connections.values().filter(|it| it.session.monitor.is_some() && it.is_blocked());
        monitors.max_by_key(|it| it.evictable_bytes()).map(|it| it.id)
    }

    fn worst_connection(&self) -> Option<ConnectionId> {
        let Shared { memory, stats, pool, .. } = &self.shared;
        // Within half of the guarantee, buffers are not the cause, and their clients must not pay.
        if !memory.is_beyond_margin()
            || !self.exceeds_part_of(memory.capacity)
            || stats.own.buffered_bytes as usize * pool.gateways <= memory.guaranteed / 2
        {
            return None;
        }
        let evictable = self.connections.values().filter(|it| it.evictable_bytes() > 0);
        evictable.max_by_key(|it| (memory.holders.is_behind(it.id), it.evictable_bytes())).map(|it| it.id)
    }

    /// Lets the connections that wait for memory ask again, and closes the slow clients whose memory others need.
    #[cold]
    pub(super) fn check_holders(&mut self, now: Instant) {
        let with_buffers = self.shared.memory.is_borrowing();
        let has_waiters = self.shared.pool.reservations.usage().1 > 0;
        let mut slow = Vec::new();
        for id in self.shared.memory.holders.begin_check(now) {
            let holds = |it: &Connection| it.intake.is_some() || it.dependent_bytes(with_buffers) > 0;
            let Some(connection) = self.connections.get(&id).filter(|it| holds(it)) else {
                self.shared.memory.holders.remove(id);
                continue;
            };
            let bytes = connection.dependent_bytes(with_buffers);
            // Frequent checks tell a slow sender from a busy gateway.
            let holders = &mut self.shared.memory.holders;
            holders.add(now, id, has_waiters && connection.intake.is_some());
            if holders.is_slow(now, id, connection.traffic(), bytes, connection.output.is_empty()) {
                // A slow request loses what it has reserved ahead.
                connection.intake.iter().for_each(|intake| intake.reservation.release_spare());
                slow.extend((bytes >= EVICTABLE_BYTES_MIN).then_some((bytes, id)));
            }
            if connection.waits_for_memory() {
                self.update(id, |_, _| {});
            }
        }
        slow.sort_unstable();
        let slow_bytes = slow.iter().map(|(bytes, _)| bytes).sum();
        let mut needed = self.shared.pool.reservations.reclaim(self.shared.index, slow_bytes);
        while needed > 0
            && let Some((bytes, id)) = slow.pop()
        {
            needed = needed.saturating_sub(bytes);
            self.evict(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use haystack_commands::limits::{Bulk, SCRIPT_TIMEOUT};
    use haystack_memory::{Budget, Share, Use};
    use haystack_wire::ids::NodeId;
    use haystack_wire::rng::Rng;

    use super::*;
    use crate::connections::failover::{Daemons, Endpoint};
    use crate::{Config, Pool, Port, Reply};

    /// A gateway with one connection, in a daemon of 256 MiB.
    fn connected(budget: &Budget) -> (Pool, Gateway, ConnectionId) {
        let address = SocketAddr::from(([127, 0, 0, 1], 7400));
        let config = Config {
            bulk: Bulk::new(256 << 20, SCRIPT_TIMEOUT),
            value_limit: 16 << 20,
            sentinel_names: vec!["mymaster".to_owned()],
            ..Config::default()
        };
        let client = haystack_client_core::Config::new(vec![address]);
        let pool = Pool::new(1).with_memory(budget.clone());
        let mut gateway =
            Gateway::in_pool(pool.clone(), 0, config, client, Instant::ZERO, Rng::from_u64(1)).unwrap();
        let id = gateway.handle_connect(Port::Standalone, address, address).unwrap();
        (pool, gateway, id)
    }

    /// The replies to these requests while another use holds all memory for commands.
    fn replies_without_memory(requests: &[&[&str]]) -> Vec<String> {
        replies_beside(|budget| budget.share(Use::Commands), requests)
    }

    fn replies_beside(share: fn(&Budget) -> Share, requests: &[&[&str]]) -> Vec<String> {
        let budget = Budget::new(256 << 20);
        let mut other = share(&budget);
        other.set(budget.attainable());
        let (pool, mut gateway, id) = connected(&budget);
        let mut now = Instant::ZERO;
        let mut replies = Vec::new();
        for words in requests {
            let mut request = Vec::new();
            Reply::strings(words.iter().map(|word| bytes::Bytes::copy_from_slice(word.as_bytes())))
                .encode(crate::Protocol::V2, &mut request);
            let mut pieces = request.chunks(64 << 10).peekable();
            while pieces.peek().is_some() || gateway.output(id).is_empty() {
                if let Some(piece) = pieces.next_if(|_| gateway.wants_input(id)) {
                    gateway.handle_input(id, piece);
                }
                now += Duration::from_millis(10);
                gateway.run(now, 0);
                assert!(now < Instant::ZERO + Duration::from_secs(10), "no reply after {replies:?}");
            }
            let reply = String::from_utf8(gateway.output(id).to_vec()).unwrap();
            gateway.handle_sent(id, reply.len());
            replies.push(reply);
        }
        assert_eq!(pool.reservations.usage(), (0, 0));
        replies
    }

    #[test]
    fn a_request_that_gets_no_memory_fails_in_time_and_keeps_its_connection() {
        let replies = replies_without_memory(&[&["SET", "k", &"x".repeat(2 << 20)], &["ECHO", "a"]]);
        assert!(replies[0].starts_with("-NOTAPPLIED") && replies[0].contains("more memory"), "{replies:?}");
        assert_eq!(replies[1], "$1\r\na\r\n");
    }

    #[test]
    fn a_request_is_refused_for_good_only_if_lasting_records_leave_no_room() {
        let request: &[&str] = &["SET", "k", &"x".repeat(2 << 20)];
        assert!(replies_beside(Budget::passing_share, &[request])[0].starts_with("-NOTAPPLIED"));
        assert!(replies_beside(|budget| budget.share(Use::Records), &[request])[0].starts_with("-ERR"));
    }

    #[test]
    fn beyond_the_capacity_only_a_client_that_does_not_read_is_closed() {
        for reads in [true, false] {
            let budget = Budget::new(256 << 20);
            let mut records = budget.share(Use::Records);
            records.set(budget.attainable());
            let (_, mut gateway, id) = connected(&budget);
            for step in 1..300 {
                let is_drained = reads && step % 60 >= 40;
                gateway.set_socket_bytes(id, if is_drained { 0 } else { 12 << 20 });
                gateway.run(Instant::ZERO + Duration::from_millis(10) * step, 0);
            }
            assert_eq!(gateway.is_abandoned(id), !reads);
        }
    }

    /// Asserts that the budget covers what `produce` leaves for clients that do not read, and that it closes them in time.
    fn assert_output_is_covered(
        port: Port,
        request: &[u8],
        mut produce: impl FnMut(&mut Gateway, ConnectionId),
    ) {
        let budget = Budget::new(64 << 20);
        let mut records = budget.share(Use::Records);
        records.set(budget.attainable());
        let (_, mut gateway, writer) = connected(&budget);
        let address = SocketAddr::from(([127, 0, 0, 1], 7400));
        let clients = [(); 16].map(|()| gateway.handle_connect(port, address, address).unwrap());
        clients.iter().for_each(|id| gateway.handle_input(*id, request));
        let is_closed = (0..2000).any(|_| {
            gateway.run(Instant::ZERO, 0);
            while let Some(interrupt) = gateway.poll_interrupt() {
                gateway.handle_interrupt(interrupt);
                assert!(budget.deficit() <= budget.ceiling() / 16);
            }
            let unread: usize = gateway.connections.values().map(|it| it.output.len()).sum();
            assert!(unread as u64 <= budget.held(Use::Connections));
            assert!(budget.deficit() <= budget.ceiling() / 16);
            gateway.handle_sent(writer, gateway.output(writer).len());
            produce(&mut gateway, writer);
            clients.iter().any(|id| gateway.is_abandoned(*id))
        });
        assert!(is_closed && !gateway.is_abandoned(writer));
    }

    #[test]
    fn the_lines_of_monitors_draw_on_the_budget() {
        let requests = format!("CLIENT SETNAME {}\r\n", "x".repeat(1000)).repeat(50);
        assert_output_is_covered(Port::Standalone, b"MONITOR\r\n", |gateway, writer| {
            gateway.handle_input(writer, requests.as_bytes());
        });
    }

    #[test]
    fn the_events_of_the_sentinel_port_draw_on_the_budget() {
        let mut port = 0;
        assert_output_is_covered(Port::Sentinel, b"PSUBSCRIBE *\r\n", |gateway, _| {
            port += 1;
            let primary = Endpoint { node: NodeId::default(), host: "h".repeat(10_000), port };
            gateway.set_sentinels(Some(primary), Daemons::default());
        });
    }

    #[test]
    fn a_transaction_that_gets_no_memory_fails_at_its_exec() {
        let value = "x".repeat(100_000);
        let set = ["SET", "k", &value];
        let replies =
            replies_without_memory(&[&[&["MULTI"][..]][..], &[&set[..]; 20], &[&["EXEC"][..]]].concat());
        assert!(replies[1..21].iter().all(|reply| reply == "+QUEUED\r\n"), "{replies:?}");
        assert!(replies[21].starts_with("-NOTAPPLIED") && replies[21].contains("more memory"), "{replies:?}");
    }
}
