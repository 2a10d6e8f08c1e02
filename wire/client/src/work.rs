//! The request of a pending operation, with the state that belongs to its kind.

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::ids::Slot;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{Call, WATCH_WAIT_MAX_MS};
use haystack_wire::message::fetch::Fetch;
use haystack_wire::message::query::{List, Query, Watch};
use haystack_wire::message::reservation::{Check, Reserve};
use haystack_wire::slot::slot_of;
use haystack_wire::unacked::unacked_tag;

use crate::calls::{single, span, work_time};
use crate::coordinator::{Coordinator, Phase};
use crate::data::Request;
use crate::error::{Error, Ticket};
use crate::forward::Forward;
use crate::large::{LargeStep, PartSize, Run};
use crate::participants::{Part, Participants};

/// What a pending operation sends.
#[derive(Debug)]
pub(super) enum Work {
    /// A request that needs no state besides its attempts, which is any but the next three.
    Request(Request),
    Commit(Box<Coordinator>),
    Large(Box<Run>),
    Forward(Forward),
    /// Opens a session in the operation's group.
    Open,
    /// Closes a session in the operation's group.
    Close,
    /// A `Release` that the client sends for a latch that a transaction's own calls will not end.
    Release(Query),
    /// A `Prepare` or `Finish` that the client sends for a transaction.
    Part(Box<Part>),
    /// A `Resolve` that the client sends to unlock the keys of a transaction that ended with an unknown outcome.
    Fence(Ticket, Box<Participants>),
    /// A call that the client sends for a large commit.
    LargeStep(LargeStep),
}

impl Work {
    /// `part_size` and `timeout` apply to a large commit.
    #[inline]
    pub(super) fn new(request: Request, part_size: PartSize, timeout: Duration) -> Result<Self, Error> {
        Ok(match request {
            Request::Commit(commit) => Self::Commit(Box::new(Coordinator::new(*commit))),
            Request::Large(commit) => Self::Large(Box::new(Run::new(*commit, part_size, timeout)?)),
            Request::Forward { key, payload } => {
                Self::Forward(Forward { key, payload, ..Forward::default() })
            }
            request => Self::Request(request),
        })
    }

    /// Whether keys or slots decide which group serves the request.
    pub(super) const fn has_slots(&self) -> bool {
        !matches!(self, Self::Request(Request::Admin(..)) | Self::Open | Self::Close)
    }

    /// The slots that a partition must own exactly, since the request reads them all.
    pub(super) const fn scanned(&self) -> Option<SlotRange> {
        match self {
            Self::Request(
                Request::Scan { slots, .. }
                | Request::Query(Query::List(List { slots, .. }) | Query::Watch(Watch { slots, .. })),
            ) => Some(*slots),
            Self::Request(Request::Backup(request)) => Some(request.slots),
            _ => None,
        }
    }

    /// The slots that a single partition must own to serve the request. The request is routed by the last of them.
    #[inline(always)]
    pub(super) fn slots(&self) -> SlotRange {
        let of_key = |key: &Bytes| Some(single(slot_of(key)));
        let slots = match self {
            Self::Request(Request::Write(write)) => of_key(write.key()),
            Self::Request(Request::Get { key, .. }) | Self::Forward(Forward { key, .. }) => of_key(key),
            Self::Request(Request::Add(write)) => of_key(&write.key),
            Self::Request(Request::Flush(flush, _)) => Some(single(flush.slot)),
            Self::Request(Request::Resolve(ticket, _)) | Self::Fence(ticket, _) => of_key(&ticket.key),
            Self::Request(Request::Query(Query::Census { slot })) => Some(single(*slot)),
            Self::Request(Request::Query(
                Query::Count { slots }
                | Query::List(List { slots, .. })
                | Query::Watch(Watch { slots, .. })
                | Query::Reserve(Reserve { slots, .. })
                | Query::Check(Check { slots, .. }),
            )) => Some(*slots),
            Self::Request(Request::Query(query)) | Self::Release(query) => {
                span(query.keys().map(|key| slot_of(key)))
            }
            Self::Request(Request::Track(request)) => Some(request.slots),
            Self::Commit(coordinator) => Some(coordinator.local),
            Self::Part(part) => Some(part.slots),
            Self::Large(run) => of_key(run.primary_key()),
            Self::LargeStep(step) => Some(step.slots),
            Self::Request(_) | Self::Open | Self::Close => self.scanned(),
        };
        slots.unwrap_or(single(Slot(0)))
    }

    /// For a write, the key by which its fence is routed.
    pub(super) fn primary_key(&self) -> Option<Bytes> {
        Some(match self {
            Self::Request(Request::Write(write)) => write.key().clone(),
            Self::Request(Request::Add(write)) => write.key.clone(),
            // Any key of the slot will do.
            Self::Request(Request::Flush(flush, _)) => Bytes::copy_from_slice(&unacked_tag(flush.slot)),
            Self::Commit(coordinator) => coordinator.primary_key(),
            Self::Large(run) => run.primary_key().clone(),
            Self::Forward(forward) => forward.key.clone(),
            _ => return None,
        })
    }

    /// The ticket, if this is a `Resolve`.
    pub(super) const fn resolves(&self) -> Option<&Ticket> {
        match self {
            Self::Request(Request::Resolve(ticket, _)) | Self::Fence(ticket, _) => Some(ticket),
            _ => None,
        }
    }

    /// How long the leader may hold the request, if it is a long poll.
    #[inline]
    pub(super) fn wait(&self) -> Option<Duration> {
        let Self::Request(request @ (Request::Query(_) | Request::Track(_))) = self else { return None };
        Some(request.wait().min(Duration::from_millis(WATCH_WAIT_MAX_MS.into()))).filter(|it| !it.is_zero())
    }

    /// Whether the request waits in the leader's queue for a latch.
    pub(super) const fn takes_latch(&self) -> bool {
        matches!(
            self,
            Self::Request(Request::Query(
                Query::Fetch(Fetch { latch: Some(_), .. }) | Query::Reserve(Reserve { latch: Some(_), .. })
            ))
        )
    }

    /// Whether the leader is expected to answer without waiting for other clients, so that the time until the answer
    /// measures the cluster's speed.
    #[inline]
    pub(super) fn is_prompt(&self) -> bool {
        self.wait().is_none() && !self.takes_latch() && !matches!(self, Self::Forward(_) | Self::LargeStep(_))
    }

    /// Whether the request is a read for which the leader must prove that it still leads.
    pub(super) const fn needs_confirmation(&self) -> bool {
        match self {
            Self::Request(
                Request::Get { stale: false, .. }
                | Request::Scan { .. }
                | Request::Query(
                    Query::Fetch(Fetch { is_peek: false, latch: None, .. })
                    | Query::List(_)
                    | Query::Count { .. }
                    | Query::Census { .. },
                ),
            ) => true,
            Self::Commit(coordinator) => coordinator.is_reading(),
            _ => false,
        }
    }

    /// Whether the request needs a session and a sequence number before it is sent.
    pub(super) const fn needs_session(&self) -> bool {
        match self {
            Self::Request(Request::Write(_) | Request::Flush(..) | Request::Add(_)) | Self::Forward(_) => {
                true
            }
            Self::Commit(coordinator) => coordinator.is_new(),
            Self::Large(run) => run.is_deciding(),
            _ => false,
        }
    }

    /// Whether the client can send a fence in place of the request. A forwarded command has inquiries instead.
    pub(super) const fn may_be_fenced(&self) -> bool {
        match self {
            Self::Request(_) => self.needs_session(),
            Self::Commit(coordinator) => matches!(coordinator.phase, Phase::Executing),
            _ => false,
        }
    }

    /// Whether the request may be resent.
    pub(super) const fn may_repeat(&self) -> bool {
        !matches!(self, Self::Request(Request::Admin(_, request)) if !request.may_repeat())
    }

    /// Whether a final refusal ends the operation even while earlier attempts are unanswered.
    pub(super) const fn is_idempotent(&self) -> bool {
        match self {
            Self::Request(Request::Resolve(..) | Request::Admin(..)) => false,
            Self::Request(_) => !self.needs_session(),
            Self::Commit(coordinator) => coordinator.is_reading(),
            Self::Large(_) | Self::Forward(_) | Self::Open | Self::Close => false,
            Self::Release(_) | Self::Part(_) | Self::Fence(..) | Self::LargeStep(_) => true,
        }
    }

    /// Whether the request's transaction may hold locks that other requests wait for.
    pub(super) const fn holds_locks(&self) -> bool {
        match self {
            Self::Request(request) => matches!(
                request,
                Request::Query(
                    Query::Fetch(Fetch { is_plain: false, .. })
                        | Query::Reserve(_)
                        | Query::Check(_)
                        | Query::Release { .. }
                )
            ),
            Self::Commit(coordinator) => coordinator.participants.is_some(),
            Self::Large(_) | Self::Release(_) | Self::Part(_) | Self::Fence(..) => true,
            Self::Forward(_) | Self::Open | Self::Close | Self::LargeStep(_) => false,
        }
    }

    /// The extra time to wait for the answer to a request with very many keys. Resending it any earlier would only
    /// multiply the work.
    #[inline]
    pub(super) fn work_time(&self) -> Option<Duration> {
        Some(match self {
            Self::Request(Request::Query(Query::Fetch(fetch))) => work_time(fetch.keys.len()),
            Self::Commit(coordinator) => coordinator.work_time(),
            Self::Part(part) if let Call::Prepare { keys, .. } = &part.call => work_time(keys.len()),
            Self::Part(part) if let Call::Finish { updates, unchanged, .. } = &part.call => {
                let rows: usize = updates.iter().map(|it| it.change.edited_rows()).sum();
                work_time(updates.len() + unchanged.len() + rows)
            }
            Self::LargeStep(step) => step.work_time(),
            _ => return None,
        })
    }

    /// The bytes of keys and values that count towards the limit.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Request(request) => request.bytes(),
            Self::Commit(coordinator) => coordinator.bytes,
            Self::Large(run) => run.bytes,
            Self::Forward(forward) => forward.key.len() + forward.payload.len(),
            _ => 0,
        }
    }
}
