//! Fetches the values of answers that exceed one message (docs/internals/large-commits.md#reading-long-values).
//!
//! An operation's first attempts are plain, so they cost nothing extra and work with every release. After a `TooLarge`,
//! its attempts are wrapped. A download changes no state, so the operation can be sent again at any time.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::VARINT_MAX;
use haystack_wire::ids::{GroupId, HistoryId};
use haystack_wire::link::LinkId;
use haystack_wire::message::ClientMessage;
use haystack_wire::message::client::{Outcome, Refusal, Request};
use haystack_wire::message::data::{Query, Response};
use haystack_wire::message::download::{
    DOWNLOAD_LIMIT, DownloadReply, DownloadRequest, LONG_VALUE, Layout, Outline, Token,
};

use super::Client;
use super::calls::Data;
use super::operation::{Operation, Work};
use super::ops::{Key, Op, State};
use crate::error::Error;

/// The most pieces in flight for all downloads together. Other replies wait behind them on their link.
const WINDOW: usize = 8;
/// The first wait for a piece. It doubles whenever a download stalls.
const PATIENCE: Duration = Duration::from_millis(400);
const PATIENCE_MAX: Duration = Duration::from_secs(4);
/// An operation is sent again after this many stalls in a row, or after half as many if its daemon is silent.
const STALLS_MAX: u32 = 4;
/// Only this many downloads of one operation extend its deadline, so that it ends even if all of them fail.
const EXTENDING_DOWNLOADS_MAX: u8 = 4;
/// The request ID of pieces, which names no operation. Their replies have the token instead.
const PIECE_ID: u64 = VARINT_MAX;

/// How an operation's attempts are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wrapping {
    Plain,
    /// Holds the number of downloads begun so far.
    Wrapped(u8),
}

/// Where a download's requests go.
#[derive(Clone, Copy, Debug)]
struct Source {
    /// The link on which the outline arrived. That daemon either has the values or reaches the one that does.
    link: LinkId,
    group: GroupId,
    history: HistoryId,
    token: Token,
}

#[derive(Debug)]
struct Download {
    op: Key,
    attempt: u32,
    source: Source,
    outline: Outline,
    layout: Layout,
    values: Vec<Vec<u8>>,
    /// The pieces that have not arrived. The first `requested` of them are in flight.
    missing: VecDeque<u32>,
    requested: usize,
    patience: Duration,
    stalls: u32,
    /// The time that the operation is given after each piece.
    extension: Duration,
}

impl Download {
    /// Stores a piece, and returns whether it was missing.
    fn fill(&mut self, number: u32, mut bytes: &[u8]) -> bool {
        let len: usize = self.layout.spans(number).map(|(_, range)| range.len()).sum();
        let at = self.missing.iter().position(|missing| *missing == number);
        let Some(at) = at.filter(|_| len == bytes.len()) else { return false };
        self.missing.remove(at);
        self.requested -= usize::from(at < self.requested);
        for (index, range) in self.layout.spans(number) {
            let (span, rest) = bytes.split_at(range.len());
            self.values[index][range].copy_from_slice(span);
            bytes = rest;
        }
        true
    }
}

#[derive(Debug)]
pub(super) struct Downloads {
    /// In the order of their turns to request a piece.
    running: VecDeque<Download>,
    /// See [`Client::set_download_limit`].
    limit: usize,
}

impl Downloads {
    pub(super) const fn new() -> Self {
        Self { running: VecDeque::new(), limit: DOWNLOAD_LIMIT }
    }

    /// The most bytes that an operation may download.
    const fn limit_of(&self, work: &Work) -> usize {
        match (work, work.data()) {
            (Work::User(Operation::Get { .. }), _)
            | (_, Some(Data::Query(Query::Read { .. } | Query::Observe { .. }) | Data::Turn(_))) => {
                self.limit
            }
            (_, Some(Data::Transaction(coordinator))) if coordinator.is_reading() => self.limit,
            (Work::User(Operation::Scan { .. }), _) | (_, Some(Data::Query(_) | Data::Backup(_))) => {
                DOWNLOAD_LIMIT
            }
            _ => 0,
        }
    }
}

/// The answer with which an operation ends if it cannot download.
fn too_large(op: &Op) -> Outcome {
    match op.work.data() {
        Some(
            Data::Query(Query::Read { .. } | Query::Observe { .. }) | Data::Turn(_) | Data::Transaction(_),
        ) => Response::TooLarge.into(),
        _ => Outcome::Refused(LONG_VALUE),
    }
}

impl Client {
    /// Sets the most bytes of long values that one read of keys may download, up to the default of [`DOWNLOAD_LIMIT`].
    /// A larger read is answered as too large, like one in a cluster below feature level 5. Watches, listings and
    /// backups always download.
    pub const fn set_download_limit(&mut self, bytes: usize) {
        self.downloads.limit = bytes;
    }

    /// Sends an operation again, wrapped, after its answer was too large. Returns false if that cannot help.
    #[cold]
    pub(super) fn wrap(&mut self, now: Instant, key: Key) -> bool {
        let Some(op) = self.ops.get_mut(key) else { return false };
        if op.wrapping != Wrapping::Plain || self.downloads.limit_of(&op.work) == 0 {
            return false;
        }
        (op.wrapping, op.first_wrapped, op.refusal) = (Wrapping::Wrapped(0), op.next_attempt(), None);
        self.route_again(now, key);
        true
    }

    /// Handles a reply to a wrapped operation. Returns false if it must be handled like any other reply.
    #[cold]
    pub(super) fn on_wrapped_reply(
        &mut self,
        now: Instant,
        link: LinkId,
        (key, attempt): (Key, u32),
        outcome: &mut Outcome,
    ) -> bool {
        let Some(op) = self.ops.get_mut(key) else { return false };
        if op.state == State::Downloading {
            self.on_unexpected_reply(now, link, outcome);
            self.stats.late += 1;
            return true;
        }
        match outcome {
            Outcome::Download(reply) => {
                let DownloadReply::Detached { token, outline } = &**reply else { return false };
                let source = Source { link, group: op.group, history: op.history, token: *token };
                if outline.layout().bytes() <= self.downloads.limit_of(&op.work).min(DOWNLOAD_LIMIT) {
                    self.begin_download(now, key, attempt, source, outline.clone());
                    return true;
                }
                *outcome = too_large(op);
                self.send_to(source, &DownloadRequest::End(source.token));
            }
            // The cluster is below feature level 5, so the earlier answer stands.
            Outcome::Refused(Refusal::Malformed) => *outcome = too_large(op),
            // The reply to a plain attempt says nothing about the wrapped ones.
            Outcome::Response(response) if **response == Response::TooLarge && !op.is_wrapped(attempt) => {
                self.stats.late += 1;
                return true;
            }
            _ => {}
        }
        false
    }

    fn begin_download(&mut self, now: Instant, key: Key, attempt: u32, source: Source, outline: Outline) {
        let Some(op) = self.ops.get_mut(key) else { return };
        let Wrapping::Wrapped(begun) = &mut op.wrapping else { return };
        *begun = begun.saturating_add(1);
        let timeout = op.deadline.saturating_since(op.first_sent.unwrap_or(now));
        let extension = if *begun <= EXTENDING_DOWNLOADS_MAX { timeout } else { Duration::ZERO };
        let state = core::mem::replace(&mut op.state, State::Downloading);
        let patience = PATIENCE.max(op.retry).min(PATIENCE_MAX);
        (op.wake, op.refusal) = (now + patience, None);
        self.wheel.arm(key.place, op.wake.min(op.deadline));
        self.unlist(key, state, source.group);
        let layout = outline.layout();
        self.downloads.running.push_back(Download {
            op: key,
            attempt,
            source,
            values: outline.gaps.iter().map(|gap| vec![0; gap.len as usize]).collect(),
            missing: (0..layout.pieces()).collect(),
            outline,
            layout,
            requested: 0,
            patience,
            stalls: 0,
            extension,
        });
        self.request_pieces();
    }

    /// Handles a reply that no operation waits for: a piece, or the outline for an attempt that another has overtaken.
    #[cold]
    pub(super) fn on_unexpected_reply(&mut self, now: Instant, link: LinkId, outcome: &Outcome) {
        let Outcome::Download(reply) = outcome else { return };
        match &**reply {
            DownloadReply::Detached { token, .. } => {
                let source = Source { link, group: GroupId::DIRECTORY, history: HistoryId(0), token: *token };
                self.send_to(source, &DownloadRequest::End(*token));
            }
            DownloadReply::Piece { token, number, bytes } => self.on_piece(now, *token, *number, bytes),
            DownloadReply::Gone(token) => {
                if let Some(download) = self.take_download(|download| download.source.token == *token) {
                    self.pause(now, download.op);
                }
            }
        }
        self.request_pieces();
    }

    fn on_piece(&mut self, now: Instant, token: Token, number: u32, bytes: &[u8]) {
        let Some(download) = self.downloads.running.iter_mut().find(|it| it.source.token == token) else {
            return;
        };
        let Some(op) = self.ops.get_mut(download.op).filter(|_| download.fill(number, bytes)) else { return };
        // A deadline that has passed stays, since the caller may have given up.
        if now < op.deadline {
            op.deadline = op.deadline.max(now + download.extension);
        }
        (op.wake, download.stalls) = (now + download.patience, 0);
        let is_complete = |it: &Download| it.source.token == token && it.missing.is_empty();
        let Some(Download { op, attempt, outline, values, .. }) = self.take_download(is_complete) else {
            return;
        };
        match outline.attach(values.into_iter().map(Bytes::from)) {
            Some(mut outcome) => self.on_outcome(now, op, attempt, &mut outcome),
            None => {
                self.complete(now, op, Err(Error::Protocol("the outline of an answer is invalid".into())))
            }
        }
    }

    /// Handles an operation that has received no piece for a while.
    #[cold]
    pub(super) fn on_download_stalled(&mut self, now: Instant, key: Key) {
        let download = self.downloads.running.iter_mut().find(|download| download.op == key);
        let (Some(download), Some(op)) = (download, self.ops.get_mut(key)) else {
            return self.route_again(now, key);
        };
        let heard = self.endpoint.remote(download.source.link).map(|remote| remote.last_heard);
        let is_silent = heard.is_none_or(|heard| now.saturating_since(heard) >= download.patience);
        // A download without requests only waits for its turn. A daemon drops replies for which a link has no room.
        if core::mem::take(&mut download.requested) > 0 || is_silent {
            download.stalls += 1;
            download.patience = (download.patience * 2).min(PATIENCE_MAX);
        }
        if download.stalls >= if is_silent { STALLS_MAX / 2 } else { STALLS_MAX } {
            op.turns = op.turns.wrapping_add(1);
            self.stats.retries += 1;
            self.take_download(|download| download.op == key);
            return self.route_again(now, key);
        }
        op.wake = now + download.patience;
        self.wheel.arm(key.place, op.wake.min(op.deadline));
    }

    /// Drops the downloads whose operations have ended or were sent again, and fills the window.
    pub(super) fn request_pieces(&mut self) {
        while let Some(at) =
            self.downloads.running.iter().position(|download| {
                self.ops.get(download.op).is_none_or(|op| op.state != State::Downloading)
            })
        {
            self.remove_download(at);
        }
        let in_flight: usize = self.downloads.running.iter().map(|download| download.requested).sum();
        for _ in in_flight..WINDOW {
            // Downloads take turns, so that each is named often enough for its node to keep it.
            let running = &mut self.downloads.running;
            let next = running.iter().position(|download| download.requested < download.missing.len());
            let Some(mut download) = next.and_then(|at| running.remove(at)) else { return };
            let (source, number) = (download.source, download.missing[download.requested]);
            download.requested += 1;
            running.push_back(download);
            self.send_to(source, &DownloadRequest::Piece { token: source.token, number });
        }
    }

    fn take_download(&mut self, matches: impl Fn(&Download) -> bool) -> Option<Download> {
        self.remove_download(self.downloads.running.iter().position(matches)?)
    }

    fn remove_download(&mut self, at: usize) -> Option<Download> {
        let download = self.downloads.running.remove(at)?;
        self.send_to(download.source, &DownloadRequest::End(download.source.token));
        Some(download)
    }

    fn send_to(&mut self, Source { link, group, history, .. }: Source, request: &DownloadRequest) {
        let request = Request { id: PIECE_ID, group, history, body: request.to_body() };
        // If the link refuses it, the download stalls, or the node drops it as idle.
        self.stats.blocked +=
            u64::from(self.endpoint.send_batched(link, &ClientMessage::Request(request)).is_err());
    }
}
