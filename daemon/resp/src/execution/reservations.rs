//! Divides the daemon's memory among large requests, bulk units and large replies.
//!
//! A command has one [`Reservation`] from its request to its reply. `ledger.rs` decides which one may grow.
//!
//! | Stage | What is reserved | Without memory |
//! |---|---|---|
//! | Request | What its headers announce, and up to two thirds of the memory for what it will probably need | The connection is not read |
//! | Unit in the bulk lane | Its data so far, and the answer to one read | The optimistic transaction pauses, or frees its data and starts again |
//! | Before the commit | The commit and the reply, so that no write fails for memory once it has had an effect | The transaction starts again |
//! | Reply | The chunks that are not sent yet | |
//!
//! A command is refused as soon as it is known to need more than the records and the guarantees leave. The rest of its
//! request is discarded as it arrives. The error is final only if the command would not fit even without the *passing*
//! records: those that are being copied, staged or freed. A wait for memory has a deadline, after which the command fails
//! without effect.
//!
//! A client that transfers less than a fifth of its reserved memory per second is *slow*, unless the gateway has held
//! back its input. It loses what it has reserved ahead. Slow clients are closed, largest first, when a waiting command or
//! a deficit of the budget needs their memory. Messages to subscribers and the replies of blocked commands cannot wait,
//! so they may cause such a deficit.

mod ledger;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use haystack_commands::locked::Locked;
use haystack_commands::protocol::Limit;
use haystack_memory::Budget;
use haystack_wire::Instant;

use super::backend::Failure;
use ledger::Ledger;
pub(crate) use ledger::Wait;

/// How often waiting holders ask again. Other threads free memory without notice.
pub(crate) const RETRY_PERIOD: Duration = Duration::from_millis(5);

/// The failure of a command whose wait has [ended](Wait::Ends).
pub(crate) fn no_memory() -> Failure {
    Failure::timeout(
        "this daemon has too little free memory at the moment; repeat it, split it, or give the daemon more memory",
    )
}

/// All reservations of a daemon. Clones refer to the same ones.
#[derive(Clone, Debug)]
pub(crate) struct Reservations(Locked<Ledger>);

impl Default for Reservations {
    fn default() -> Self {
        Self::new(&Budget::default())
    }
}

/// One command's memory. Dropping it frees the memory.
#[derive(Debug)]
pub(crate) struct Reservation {
    ledger: Locked<Ledger>,
    /// Older reservations have lower numbers.
    number: u64,
}

/// A chunk of a reply, which frees its part of a reservation when it is dropped.
struct Charged {
    bytes: Bytes,
    /// The length of the later chunks.
    rest: usize,
    reservation: Arc<Reservation>,
}

impl Drop for Charged {
    fn drop(&mut self) {
        let Reservation { ledger, number } = &*self.reservation;
        let mut ledger = ledger.write();
        let rest = ledger.held(*number).min(self.rest);
        ledger.settle(*number, rest);
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Reservations {
    pub(crate) fn new(memory: &Budget) -> Self {
        Self(Locked::new(Ledger::new(memory)))
    }

    /// An empty reservation, which is younger than all others.
    pub(crate) fn open(&self) -> Arc<Reservation> {
        let number = self.0.write().open();
        Arc::new(Reservation { ledger: self.0.clone(), number })
    }

    /// Takes the bytes that a gateway's slow clients hold, and returns how many of them others need.
    pub(crate) fn reclaim(&self, gateway: usize, slow_bytes: usize) -> usize {
        self.0.write().reclaim(gateway, slow_bytes)
    }

    /// Notes that a holder has been computing. It has changed no reservation meanwhile, but it has not stalled.
    pub(crate) fn note_progress(&self) {
        self.0.write().note_progress();
    }

    /// Whether more memory is in use than the budget allows.
    pub(crate) fn is_overcommitted(&self) -> bool {
        self.0.read().memory.deficit() > 0
    }

    /// The reserved bytes, and the number of holders that wait for more.
    pub(crate) fn usage(&self) -> (usize, usize) {
        self.0.read().usage()
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.ledger.read().held(self.number)
    }

    /// The most bytes that a command can get.
    pub(crate) fn limit(&self) -> usize {
        self.ledger.read().limit()
    }

    /// Refuses a command that needs this many bytes, if no wait could provide them.
    pub(crate) fn check(&self, bytes: usize) -> Result<(), Failure> {
        let passing = self.ledger.read().memory.passing() as usize;
        if bytes <= self.limit() + passing {
            return Ok(());
        }
        Err(Limit::DataSize.error(format!(
            "ERR the command, transaction or script needs more than {} MiB of memory, which is all that this daemon can \
             spare; split it, or give the daemon more memory",
            (self.ledger.read().memory.attainable() as usize + passing) >> 20
        )))
    }

    /// Changes the reservation to this size, unless the holder must wait. It then keeps its place, and must
    /// [review](Self::review) its wait and ask again.
    pub(crate) fn try_set(&self, bytes: usize) -> bool {
        self.ledger.write().try_set(self.number, bytes)
    }

    /// What a waiting holder must do now.
    pub(crate) fn review(&self, now: Instant) -> Wait {
        self.ledger.write().review(now, self.number)
    }

    /// Sets the bytes of the request. The holder cannot give them back without failing.
    pub(crate) fn keep(&self, bytes: usize) {
        self.ledger.write().plan(self.number).kept = bytes;
    }

    /// Sets the size that the command will probably reach. Its next growth goes that far, and it shrinks no further.
    pub(crate) fn expect(&self, bytes: usize) {
        self.ledger.write().plan(self.number).expected = bytes;
    }

    /// Frees all but the [kept](Self::keep) bytes.
    pub(crate) fn release_spare(&self) {
        self.ledger.write().release_spare(self.number);
    }

    /// Makes the reservation exactly the memory that is in use, and gives up any wait for more.
    pub(crate) fn settle(&self, bytes: usize) {
        self.ledger.write().settle(self.number, bytes);
    }

    /// Like [`Self::settle`], for a command whose commit is in flight.
    pub(crate) fn commit(&self, bytes: usize) {
        let mut ledger = self.ledger.write();
        ledger.settle(self.number, bytes);
        ledger.plan(self.number).is_committing = true;
    }

    /// Makes the reservation cover these chunks, each until all its clones are dropped.
    pub(crate) fn attach(self: Arc<Self>, chunks: &mut [Bytes]) {
        self.attach_within(chunks, usize::MAX);
    }

    /// Like [`Self::attach`], for chunks whose buffers have at most this many bytes. A long value may occur many times.
    pub(crate) fn attach_within(self: Arc<Self>, chunks: &mut [Bytes], bytes_max: usize) {
        let mut rest: usize = chunks.iter().map(Bytes::len).sum();
        self.settle(rest.min(bytes_max));
        for chunk in chunks {
            rest -= chunk.len();
            *chunk = Bytes::from_owner(Charged {
                bytes: std::mem::take(chunk),
                rest,
                reservation: Arc::clone(&self),
            });
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.ledger.write().settle(self.number, 0);
    }
}
