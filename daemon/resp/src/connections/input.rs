//! The requests that a connection has received, but not dispatched.

use super::awaited::Request;
use super::shared::Shared;
use crate::protocol::parser::Parser;

#[derive(Debug, Default)]
pub(super) struct Input {
    pub(super) parser: Parser,
    /// A request that was parsed, and precedes those in the parser.
    pub(super) held: Option<Request>,
    /// Whether the parser holds no complete request.
    pub(super) is_starved: bool,
    /// Whether the driver has stopped reading.
    pub(super) is_paused: bool,
    /// Commands that start before this stream offset were queued behind a failed command, and are refused.
    refused_below: u64,
}

impl Input {
    pub(super) fn new() -> Self {
        Self { is_starved: true, ..Self::default() }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.held.is_none() && self.parser.is_empty()
    }

    /// Refuses commands until the input runs out at the end of a command.
    pub(super) const fn refuse_pipeline(&mut self) {
        self.refused_below = if self.parser.is_empty() { self.parser.position() } else { u64::MAX };
    }

    pub(super) const fn is_refused(&self, position: u64) -> bool {
        position < self.refused_below
    }

    pub(super) fn next(&mut self, shared: &mut Shared, is_anonymous: bool) -> Option<Request> {
        if self.held.is_some() || self.is_starved {
            return self.held.take();
        }
        let position = self.parser.position();
        let parsed = self.parser.next_within(is_anonymous, &shared.requests).transpose();
        self.is_starved = parsed.is_none() || self.parser.buffered() == 0;
        if self.parser.is_empty() {
            self.refused_below = self.refused_below.min(self.parser.position());
        }
        shared.stats.commands += u64::from(parsed.is_some());
        parsed.map(|parsed| Request { parsed, position, is_resumed: false })
    }
}
