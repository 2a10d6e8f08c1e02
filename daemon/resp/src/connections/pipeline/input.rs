//! The requests that a connection has received, but not dispatched.

use bytes::Bytes;
use haystack_commands::limits::RequestLimits;
use haystack_commands::protocol::{Parsed, Parser, ProtocolError};

/// A request that was taken from the input.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) parsed: Result<Parsed, ProtocolError>,
    /// The request's byte offset in the input stream.
    pub(crate) position: u64,
    /// Whether the request is being dispatched again after waiting for the partition map or a script's source.
    pub(crate) is_resumed: bool,
}

impl Request {
    pub(crate) const fn resumed(words: Vec<Bytes>, position: u64) -> Self {
        Self { parsed: Ok(Parsed::Request(words)), position, is_resumed: true }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Input {
    pub(crate) parser: Parser,
    /// A request that was parsed, and precedes those in the parser.
    pub(crate) held: Option<Request>,
    /// Whether the parser holds no complete request.
    pub(crate) is_starved: bool,
    /// Whether the driver has stopped reading.
    pub(crate) is_paused: bool,
    /// Commands that start before this stream offset were queued behind a failed command, and are refused.
    refused_below: u64,
}

impl Input {
    pub(crate) fn new() -> Self {
        Self { is_starved: true, ..Self::default() }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.held.is_none() && self.parser.is_empty()
    }

    /// Refuses commands until the input runs out at the end of a command.
    pub(crate) const fn refuse_pipeline(&mut self) {
        self.refused_below = if self.parser.is_empty() { self.parser.position() } else { u64::MAX };
    }

    pub(crate) const fn is_refused(&self, position: u64) -> bool {
        position < self.refused_below
    }

    pub(crate) fn next(&mut self, limits: &RequestLimits, is_anonymous: bool) -> Option<Request> {
        if self.held.is_some() || self.is_starved {
            return self.held.take();
        }
        let position = self.parser.position();
        let parsed = self.parser.next(is_anonymous, limits).transpose();
        self.is_starved = parsed.is_none() || self.parser.buffered() == 0;
        if self.parser.is_empty() {
            self.refused_below = self.refused_below.min(self.parser.position());
        }
        parsed.map(|parsed| Request { parsed, position, is_resumed: false })
    }
}
