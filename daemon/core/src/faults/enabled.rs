//! The fault injector of simulator builds.

use std::collections::VecDeque;

use bytes::Bytes;
use haystack_wire::ids::NodeId;
use haystack_wire::message::client::RequestBody;
use haystack_wire::message::large::LargeCall;
use haystack_wire::rng::Rng;

use crate::group::large_call;
use crate::stats::counters;

/// The maximum number of delayed messages. Beyond that, the oldest is dropped.
const HELD_MAX: usize = 64;

/// Fault probabilities, in parts per million.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultRates {
    /// A consensus, directory or view message is lost.
    pub lose: u32,
    /// A consensus message is duplicated.
    pub repeat: u32,
    /// A consensus message is delayed, so that others overtake it.
    pub hold: u32,
    /// A delayed message is released when another message is sent.
    pub release: u32,
    /// A retried command is appended again although its reply is known, so it must be deduplicated when it is applied.
    pub forget: u32,
    /// A snapshot piece is lost.
    pub lose_piece: u32,
    /// A snapshot piece is duplicated.
    pub repeat_piece: u32,
    /// A call that would advance a large commit is refused as overloaded.
    pub refuse_large: u32,
}

counters! {
    /// Injected faults.
    pub struct FaultCounters;

    /// Messages lost.
    message_lost,
    /// Messages duplicated.
    message_repeated,
    /// Messages delayed.
    message_held,
    /// Commands appended although their reply was known.
    answer_forgotten,
    /// Snapshot pieces lost.
    piece_lost,
    /// Snapshot pieces duplicated.
    piece_repeated,
    /// Calls of large commits refused.
    large_call_refused,
}

#[derive(Debug)]
pub(crate) struct Injector {
    rates: FaultRates,
    rng: Rng,
    held: VecDeque<(NodeId, Bytes)>,
    counters: FaultCounters,
}

impl Injector {
    pub(crate) fn new(rng: Rng) -> Self {
        Self { rates: FaultRates::default(), rng, held: VecDeque::new(), counters: FaultCounters::default() }
    }

    /// Changes the rates. Delayed messages are lost.
    pub(crate) fn set_rates(&mut self, rates: FaultRates) {
        self.rates = rates;
        self.held.clear();
    }

    pub(crate) const fn counters(&self) -> FaultCounters {
        self.counters
    }

    /// How many copies of a consensus message to send now.
    pub(crate) fn copies(&mut self, to: NodeId, bytes: impl FnOnce() -> Bytes) -> usize {
        if self.loses() {
            return 0;
        }
        if self.chance(self.rates.hold) {
            if self.held.len() == HELD_MAX {
                self.held.pop_front();
            }
            self.held.push_back((to, bytes()));
            self.counters.message_held += 1;
            return 0;
        }
        let repeated = self.chance(self.rates.repeat);
        self.counters.message_repeated += u64::from(repeated);
        1 + usize::from(repeated)
    }

    /// How many copies of a snapshot piece to send.
    pub(crate) fn copies_of_piece(&mut self) -> usize {
        let lost = self.chance(self.rates.lose_piece);
        let repeated = !lost && self.chance(self.rates.repeat_piece);
        self.counters.piece_lost += u64::from(lost);
        self.counters.piece_repeated += u64::from(repeated);
        usize::from(!lost) + usize::from(repeated)
    }

    /// Whether to lose a message, as happens when a link is reset.
    pub(crate) fn loses(&mut self) -> bool {
        let lost = self.chance(self.rates.lose);
        self.counters.message_lost += u64::from(lost);
        lost
    }

    /// A delayed message to send now.
    pub(crate) fn release(&mut self) -> Option<(NodeId, Bytes)> {
        if self.held.is_empty() || !self.chance(self.rates.release) {
            return None;
        }
        let at = self.rng.below(self.held.len() as u64) as usize;
        self.held.swap_remove_back(at)
    }

    /// Whether to append a command whose reply is already known.
    pub(crate) fn forgets_reply(&mut self) -> bool {
        let forgets = self.chance(self.rates.forget);
        self.counters.answer_forgotten += u64::from(forgets);
        forgets
    }

    /// Whether to refuse a request. Renewals pass, so that a commit whose other calls are all refused stays in its phase.
    pub(crate) fn refuses(&mut self, request: &RequestBody) -> bool {
        let refuses = self.rates.refuse_large > 0
            && matches!(request, RequestBody::Command(command)
                if !matches!(large_call(command).as_ref().and_then(LargeCall::of), None | Some(LargeCall::Renew { .. })))
            && self.chance(self.rates.refuse_large);
        self.counters.large_call_refused += u64::from(refuses);
        refuses
    }

    fn chance(&mut self, ppm: u32) -> bool {
        ppm > 0 && self.rng.below(1_000_000) < u64::from(ppm)
    }
}
