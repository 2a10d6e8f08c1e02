//! Fetches the values of answers that exceed one message.
//!
//! A message carries values of up to 1.5 MiB. A request whose answer would hold a longer one, or exceed a message, gets
//! `TooLarge` and has no effect.  For a *wrapped* request, the node instead keeps the
//! values of that instant under a random token. The client fetches them in pieces, so that other replies pass in between.
//! If the node has dropped an idle download, the client repeats the read. Watches, feeds and backups fetch long values in
//! the same way.
//!
//! An operation's first attempts are plain, so they cost nothing extra. After a `TooLarge`,
//! its attempts are wrapped. A download changes no state, so the operation can be sent again at any time.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::VARINT_MAX;
use haystack_wire::ids::{GroupId, HistoryId};
use haystack_wire::link::{Endpoint, LinkId};
use haystack_wire::message::ClientMessage;
use haystack_wire::message::client::{self, Outcome, Refusal};
use haystack_wire::message::data::{Pattern, Response};
use haystack_wire::message::download::{
    DOWNLOAD_LIMIT, DownloadReply, DownloadRequest, LONG_VALUE, Layout, Outline, Token,
};
use haystack_wire::message::query::{Query, Watch};

use crate::data::Request;
use crate::error::Error;
use crate::key::Key;
use crate::ops::{Op, Ops, State, Wrapping};
use crate::stats::Stats;
use crate::step::{Backoff, Step};
use crate::work::Work;

/// The most pieces in flight for all downloads together. Other replies wait behind them on their link.
const WINDOW: usize = 8;
/// The first wait for a piece. It doubles whenever a download stalls.
const PIECE_TIMEOUT: Duration = Duration::from_millis(400);
const PIECE_TIMEOUT_MAX: Duration = Duration::from_secs(4);
/// An operation is sent again after this many stalls in a row, or after half as many if its daemon is silent.
const STALLS_MAX: u32 = 4;
/// Only this many downloads of one operation extend its deadline, so that it ends even if all of them fail.
const EXTENDING_DOWNLOADS_MAX: u8 = 4;
/// The request ID of pieces, which names no operation. Their replies have the token instead.
const PIECE_ID: u64 = VARINT_MAX;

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
    piece_timeout: Duration,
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

/// What downloads need of the client.
pub(super) struct Io<'a> {
    pub(super) ops: &'a mut Ops,
    pub(super) endpoint: &'a mut Endpoint,
    pub(super) stats: &'a mut Stats,
}

impl Io<'_> {
    fn send(&mut self, Source { link, group, history, .. }: Source, request: &DownloadRequest) {
        let request = client::Request { id: PIECE_ID, group, history, body: request.to_body() };
        // If the link refuses it, the download stalls, or the node drops it as idle.
        self.stats.blocked +=
            u64::from(self.endpoint.send_batched(link, &ClientMessage::Request(request)).is_err());
    }
}

/// How a download has ended.
pub(super) enum Ended {
    /// With the answer to this attempt.
    Complete(u32, Outcome),
    Failed(Step),
}

#[derive(Debug)]
pub(super) struct Downloads {
    /// In the order of their turns to request a piece.
    running: VecDeque<Download>,
    /// See [`Client::set_download_limit`](crate::Client::set_download_limit).
    pub(super) limit: usize,
    /// See [`Client::set_concurrent_download_limit`](crate::Client::set_concurrent_download_limit).
    pub(super) concurrent_limit: usize,
}

impl Downloads {
    pub(super) const fn new() -> Self {
        Self { running: VecDeque::new(), limit: DOWNLOAD_LIMIT, concurrent_limit: usize::MAX }
    }

    /// The most bytes that an operation may download.
    const fn limit_of(&self, work: &Work) -> usize {
        match work {
            Work::Request(Request::Get { .. } | Request::Query(Query::Fetch(_))) => self.limit,
            Work::Commit(coordinator) if coordinator.is_reading() => self.limit,
            Work::Request(Request::Scan { .. } | Request::Query(_) | Request::Backup(_)) => DOWNLOAD_LIMIT,
            _ => 0,
        }
    }

    /// Whether an operation must wait for the running downloads. A feed cannot, because it keeps its values only briefly.
    fn must_wait(&self, work: &Work, bytes: usize) -> bool {
        let running: usize = self.running.iter().map(|download| download.layout.bytes()).sum();
        let is_feed = matches!(
            work,
            Work::Request(Request::Query(Query::Watch(Watch { pattern: Pattern::Feed(_), .. })))
        );
        running > 0 && running + bytes > self.concurrent_limit && !is_feed
    }

    /// Wraps an operation's further attempts, after its answer was too large. Returns false if that cannot help.
    #[cold]
    pub(super) fn wrap(&self, op: &mut Op) -> bool {
        if op.wrapping != Wrapping::Plain || self.limit_of(&op.work) == 0 {
            return false;
        }
        op.wrapping = Wrapping::Wrapped(0);
        op.first_wrapped = op.next_attempt();
        op.refusal = None;
        true
    }

    /// Handles a reply to a wrapped operation. Returns false if it must be handled like any other reply. The
    /// operation must not be downloading yet. If it is afterwards, the caller removes it from its queue.
    #[cold]
    pub(super) fn on_wrapped_reply(
        &mut self,
        now: Instant,
        link: LinkId,
        (key, attempt): (Key, u32),
        outcome: &mut Outcome,
        io: &mut Io<'_>,
    ) -> bool {
        let Some(op) = io.ops.get_mut(key) else { return false };
        match outcome {
            Outcome::Download(reply) => {
                let DownloadReply::Detached { token, outline } = &**reply else { return false };
                let source = Source { link, group: op.group, history: op.history, token: *token };
                let bytes = outline.layout().bytes();
                *outcome = if bytes > self.limit_of(&op.work).min(DOWNLOAD_LIMIT) {
                    too_large(op)
                } else if self.must_wait(&op.work, bytes) {
                    Outcome::Refused(Refusal::Overloaded)
                } else {
                    self.begin_download(now, key, attempt, source, outline.clone(), io);
                    return true;
                };
                io.send(source, &DownloadRequest::End(source.token));
            }
            // The reply to a plain attempt says nothing about the wrapped ones.
            Outcome::Response(response) if **response == Response::TooLarge && !op.is_wrapped(attempt) => {
                io.stats.late += 1;
                return true;
            }
            _ => {}
        }
        false
    }

    fn begin_download(
        &mut self,
        now: Instant,
        key: Key,
        attempt: u32,
        source: Source,
        outline: Outline,
        io: &mut Io<'_>,
    ) {
        let Some(mut entry) = io.ops.entry(key) else { return };
        let op = &mut *entry.op;
        let Wrapping::Wrapped(begun) = &mut op.wrapping else { return };
        *begun = begun.saturating_add(1);
        let timeout = op.deadline.saturating_since(op.first_sent.unwrap_or(now));
        let extension = if *begun <= EXTENDING_DOWNLOADS_MAX { timeout } else { Duration::ZERO };
        op.state = State::Downloading;
        let piece_timeout = PIECE_TIMEOUT.max(op.retry).min(PIECE_TIMEOUT_MAX);
        op.refusal = None;
        entry.wake_at(now + piece_timeout);
        let layout = outline.layout();
        self.running.push_back(Download {
            op: key,
            attempt,
            source,
            values: outline.gaps.iter().map(|gap| vec![0; gap.len as usize]).collect(),
            missing: (0..layout.pieces()).collect(),
            outline,
            layout,
            requested: 0,
            piece_timeout,
            stalls: 0,
            extension,
        });
        self.request_pieces(io);
    }

    /// Handles a reply that no operation waits for: a piece, or the outline for an attempt that another has overtaken.
    /// Returns the operation whose download it has ended.
    #[cold]
    pub(super) fn on_reply(
        &mut self,
        now: Instant,
        link: LinkId,
        reply: &DownloadReply,
        io: &mut Io<'_>,
    ) -> Option<(Key, Ended)> {
        match reply {
            DownloadReply::Detached { token, .. } => {
                let source = Source { link, group: GroupId::DIRECTORY, history: HistoryId(0), token: *token };
                io.send(source, &DownloadRequest::End(*token));
                None
            }
            DownloadReply::Piece { token, number, bytes } => self.on_piece(now, *token, *number, bytes, io),
            DownloadReply::Gone(token) => {
                let download = self.take(|download| download.source.token == *token, io)?;
                Some((download.op, Ended::Failed(Step::BackOff(Backoff::Reconfiguring))))
            }
        }
    }

    fn on_piece(
        &mut self,
        now: Instant,
        token: Token,
        number: u32,
        bytes: &[u8],
        io: &mut Io<'_>,
    ) -> Option<(Key, Ended)> {
        let download = self.running.iter_mut().find(|it| it.source.token == token)?;
        let op = io.ops.get_mut(download.op).filter(|_| download.fill(number, bytes))?;
        // A deadline that has passed stays, since the caller may have given up.
        if now < op.deadline {
            op.deadline = op.deadline.max(now + download.extension);
        }
        op.wake = now + download.piece_timeout;
        download.stalls = 0;
        let is_complete = |it: &Download| it.source.token == token && it.missing.is_empty();
        let Download { op, attempt, outline, values, .. } = self.take(is_complete, io)?;
        let ended = match outline.attach(values.into_iter().map(Bytes::from)) {
            Some(outcome) => Ended::Complete(attempt, outcome),
            None => Ended::Failed(Step::Fail(Error::Protocol("the outline of an answer is invalid".into()))),
        };
        Some((op, ended))
    }

    /// Handles an operation that has received no piece for a while.
    #[cold]
    pub(super) fn on_stalled(&mut self, now: Instant, key: Key, io: &mut Io<'_>) -> Step {
        let download = self.running.iter_mut().find(|download| download.op == key);
        let (Some(download), Some(mut entry)) = (download, io.ops.entry(key)) else {
            return Step::Reroute;
        };
        let heard = io.endpoint.remote(download.source.link).map(|remote| remote.last_heard);
        let is_silent = heard.is_none_or(|heard| now.saturating_since(heard) >= download.piece_timeout);
        // A download without requests only waits for its turn. A daemon drops replies for which a link has no room.
        if core::mem::take(&mut download.requested) > 0 || is_silent {
            download.stalls += 1;
            download.piece_timeout = (download.piece_timeout * 2).min(PIECE_TIMEOUT_MAX);
        }
        if download.stalls >= if is_silent { STALLS_MAX / 2 } else { STALLS_MAX } {
            entry.op.switch_daemon();
            io.stats.retries += 1;
            self.take(|download| download.op == key, io);
            return Step::Reroute;
        }
        entry.wake_at(now + download.piece_timeout);
        Step::Wait
    }

    /// Drops the downloads whose operations have ended or were sent again, and fills the window.
    pub(super) fn request_pieces(&mut self, io: &mut Io<'_>) {
        while let Some(at) = self
            .running
            .iter()
            .position(|download| io.ops.get(download.op).is_none_or(|op| op.state != State::Downloading))
        {
            self.remove(at, io);
        }
        let in_flight: usize = self.running.iter().map(|download| download.requested).sum();
        for _ in in_flight..WINDOW {
            // Downloads take turns, so that each is named often enough for its node to keep it.
            let running = &mut self.running;
            let next = running.iter().position(|download| download.requested < download.missing.len());
            let Some(mut download) = next.and_then(|at| running.remove(at)) else { return };
            let source = download.source;
            let number = download.missing[download.requested];
            download.requested += 1;
            running.push_back(download);
            io.send(source, &DownloadRequest::Piece { token: source.token, number });
        }
    }

    fn take(&mut self, matches: impl Fn(&Download) -> bool, io: &mut Io<'_>) -> Option<Download> {
        self.remove(self.running.iter().position(matches)?, io)
    }

    fn remove(&mut self, at: usize, io: &mut Io<'_>) -> Option<Download> {
        let download = self.running.remove(at)?;
        io.send(download.source, &DownloadRequest::End(download.source.token));
        Some(download)
    }
}

/// The answer with which an operation ends if it cannot download.
fn too_large(op: &Op) -> Outcome {
    match op.work {
        Work::Request(Request::Query(Query::Fetch(_))) | Work::Commit(_) => Response::TooLarge.into(),
        _ => Outcome::Refused(LONG_VALUE),
    }
}
