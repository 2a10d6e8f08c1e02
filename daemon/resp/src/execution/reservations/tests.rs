//! The policy of the reservations, with simulated commands.

use haystack_memory::{Share, Use};
use haystack_wire::rng::Rng;

use super::ledger::{STALL_MAX, URGENT_AFTER, WAIT_MAX};
use super::*;

const MIB: usize = 1 << 20;
const ROOM: usize = 300 * MIB;

/// A daemon whose records leave [`ROOM`] for commands.
fn daemon() -> (Budget, Share, Reservations) {
    let budget = Budget::new(1 << 30);
    let mut records = budget.share(Use::Records);
    records.set(budget.attainable() - ROOM as u64);
    let reservations = Reservations::new(&budget);
    (budget, records, reservations)
}

fn holding(reservations: &Reservations, bytes: usize) -> Arc<Reservation> {
    let reservation = reservations.open();
    assert!(reservation.try_set(bytes));
    reservation
}

/// Receives its request, and then grows to its size. It uses its reservation as the connections and the bulk lane do.
struct Command {
    reservation: Arc<Reservation>,
    request: usize,
    size: usize,
    used: usize,
    /// The size for which it has last had to give its memory back.
    needed: usize,
}

impl Command {
    fn new(reservations: &Reservations, request: usize, size: usize) -> Self {
        let reservation = reservations.open();
        reservation.expect(if request > 0 { size } else { 0 });
        Self { reservation, request, size, used: 0, needed: 0 }
    }

    /// Returns whether the command has finished.
    fn step(&mut self, now: Instant, seed: u64) -> bool {
        let next = self.size.min(self.used + 16 * MIB);
        if self.reservation.try_set(next.max(self.needed)) {
            self.used = next;
            self.reservation.keep(next.min(self.request));
        } else {
            let wait = self.reservation.review(now);
            assert_ne!(wait, Wait::Ends, "seed {seed}: a command of {} MiB has starved", self.size / MIB);
            if wait == Wait::Yields {
                self.reservation.release_spare();
                self.reservation.expect(2 * next);
                self.used = self.used.min(self.request);
                self.needed = self.needed.max(next);
            }
        }
        self.used == self.size
    }
}

#[test]
fn commands_that_fit_alone_finish_within_the_budget_beside_a_stream_of_others() {
    for seed in 0..200 {
        let mut rng = Rng::from_u64(seed);
        let (budget, _records, reservations) = daemon();
        let mut now = Instant::ZERO;
        let draw = |rng: &mut Rng| {
            let size = match rng.below(4) {
                0 => MIB * (1 + rng.below(300) as usize),
                _ => MIB * (1 + rng.below(24) as usize),
            };
            // Requests cannot be given back, so the ones that are admitted together must leave room for the largest.
            let has_request = size > 200 * MIB && rng.below(2) == 0;
            Command::new(&reservations, if has_request { size / 4 } else { 0 }, size)
        };
        let mut commands: Vec<_> = (0..8).map(|_| draw(&mut rng)).collect();
        commands.push(Command::new(&reservations, 0, ROOM));
        let oldest = commands[8].reservation.number;
        while commands.iter().any(|it| it.reservation.number <= oldest) {
            now += RETRY_PERIOD;
            let at = rng.below(commands.len() as u64) as usize;
            if commands[at].step(now, seed) {
                commands[at] = draw(&mut rng);
            }
            assert!(commands.iter().all(|it| it.used <= it.reservation.bytes()), "seed {seed}");
            assert!(reservations.usage().0 <= ROOM && budget.deficit() == 0, "seed {seed}");
            assert!(now < Instant::ZERO + WAIT_MAX, "seed {seed}: the commands restart for ever");
        }
        drop(commands);
        assert_eq!((reservations.usage(), budget.held(Use::Commands)), ((0, 0), 0));
    }
}

#[test]
fn a_modest_command_overtakes_a_waiter_only_while_that_must_wait_anyway() {
    let (_budget, _records, reservations) = daemon();
    let running = holding(&reservations, 200 * MIB);
    let huge = reservations.open();
    assert!(!huge.try_set(ROOM));
    let modest = holding(&reservations, 18 * MIB);
    drop(running);
    assert!(!huge.try_set(ROOM) && !reservations.open().try_set(18 * MIB));
    drop(modest);
    assert!(huge.try_set(ROOM));
}

#[test]
fn a_wait_ends_without_progress_and_at_last_with_it() {
    let start = Instant::ZERO;
    let (_budget, _records, reservations) = daemon();
    let running = holding(&reservations, 200 * MIB);
    let waiter = reservations.open();
    assert!(!waiter.try_set(ROOM));
    assert_eq!(waiter.review(start), Wait::Continues);
    drop(holding(&reservations, MIB));
    assert_eq!(waiter.review(start + STALL_MAX), Wait::Ends);
    running.commit(200 * MIB);
    assert_eq!(waiter.review(start + 2 * STALL_MAX), Wait::Continues);
    assert_eq!(waiter.review(start + WAIT_MAX), Wait::Ends);
}

#[test]
fn the_younger_of_two_deadlocked_requests_fails() {
    let (_budget, _records, reservations) = daemon();
    let requests = [(); 2].map(|()| holding(&reservations, ROOM / 2));
    for request in &requests {
        request.keep(ROOM / 2);
        assert!(!request.try_set(ROOM));
    }
    let review = |now| requests.each_ref().map(|it| it.review(now));
    assert_eq!(review(Instant::ZERO), [Wait::Continues; 2]);
    assert_eq!(review(Instant::ZERO + STALL_MAX / 2), [Wait::Continues, Wait::Ends]);
}

#[test]
fn a_refusal_depends_neither_on_other_holders_nor_on_their_staged_data() {
    let (_budget, mut records, reservations) = daemon();
    let other = holding(&reservations, 200 * MIB);
    let command = reservations.open();
    assert!(command.check(ROOM).is_ok() && command.check(ROOM + 1).is_err());
    other.commit(200 * MIB);
    records.set(records.bytes() + 50 * MIB as u64);
    assert!(command.check(ROOM).is_ok());
}

#[test]
fn slow_clients_keep_their_memory_until_a_waiter_or_a_deficit_needs_it() {
    let (_budget, mut records, reservations) = daemon();
    let _slow = [(); 2].map(|()| holding(&reservations, 140 * MIB));
    let reclaim = || [0, 1].map(|gateway| reservations.reclaim(gateway, 140 * MIB))[1];
    let waiter = reservations.open();
    assert!(!waiter.try_set(50 * MIB));
    waiter.review(Instant::ZERO);
    assert_eq!(reclaim(), 0);
    waiter.review(Instant::ZERO + URGENT_AFTER);
    assert_eq!(reclaim(), 30 * MIB);
    drop(waiter);
    assert_eq!(reclaim(), 0);
    records.set(records.bytes() + 25 * MIB as u64);
    assert_eq!(reclaim(), 5 * MIB);
}

#[test]
fn a_reply_frees_its_memory_chunk_by_chunk() {
    let (_budget, _records, reservations) = daemon();
    let mut chunks = [Bytes::from("abc"), Bytes::from("de")];
    reservations.open().attach(&mut chunks);
    let rest = chunks[1].slice(1..);
    assert_eq!(reservations.usage().0, 5);
    drop(chunks);
    assert_eq!((reservations.usage().0, &rest[..]), (2, &b"e"[..]));
    drop(rest);
    assert_eq!(reservations.usage().0, 0);
}
