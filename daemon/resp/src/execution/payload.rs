//! Encodes a forwarded unit (docs/internals/redis.md#forwarding). Only the same release decodes it, so the format may change.

use std::borrow::Cow;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use haystack_commands::blocking::Attempt;
use haystack_commands::context::Context;
use haystack_commands::op::Op;
use haystack_commands::protocol::Reply;
use haystack_commands::script::{Call, Hash};
use haystack_commands::unacked::Settle;
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, LogIndex, Version};
use serde::{Deserialize, Serialize};

use super::backend::ConnectionId;
use super::report::{Decline, Terms};
use super::unit::{Kind, Method, Order, Step, Unit, Watch};
use crate::cache::Cache;

/// A larger unit or report stays at its origin, where its size costs more than its round trips.
pub(super) const FORWARDED_BYTES_MAX: usize = 256 << 10;
/// A longer script travels as its hash, until the executor asks for it.
const INLINE_SOURCE_BYTES_MAX: usize = 512;
/// Begins every payload. Raise the number if the format of payloads or reports changes while the version does not.
const RELEASE: &str = concat!(env!("CARGO_PKG_VERSION"), "/10\0");

#[derive(Serialize, Deserialize)]
enum SentStep<'a> {
    Op(Cow<'a, Op>),
    Attempt(Cow<'a, Attempt>),
    Settle(Cow<'a, Settle>, Context),
    Script(Box<Cow<'a, Call>>, Option<Bytes>),
    /// The origin knows the reply.
    Answered,
}

#[derive(Serialize, Deserialize)]
struct SentUnit<'a> {
    terms: Cow<'a, Terms>,
    steps: Vec<SentStep<'a>>,
    kind: SentKind,
    batch_max: u16,
    order: Order,
}

/// A [`Watch`], with its version as a group and an index.
#[derive(Serialize, Deserialize)]
struct SentWatch(Bytes, Option<(u32, u64)>, u64);

#[derive(Serialize, Deserialize)]
enum SentKind {
    Atomic(Vec<SentWatch>),
    Pipeline(Box<[Range<usize>]>),
    /// The milliseconds for which the attempt may linger.
    Lingering(u8),
}

/// Encodes a unit, unless it is too large or has a step that only its origin can run.
pub(super) fn pack(now: Instant, unit: &Unit, terms: &Terms, with_sources: bool) -> Option<Bytes> {
    let steps = unit.steps.iter().map(|step| match step {
        Step::Op(op @ Op::Family(request)) => match (request.step(), request.step()) {
            (Some(attempt), _) => SentStep::Attempt(Cow::Borrowed(attempt)),
            (_, Some(settle)) => SentStep::Settle(Cow::Borrowed(settle), request.context),
            _ => SentStep::Op(Cow::Borrowed(op)),
        },
        Step::Op(op) => SentStep::Op(Cow::Borrowed(op)),
        Step::Script(call) => {
            let is_inline = with_sources || call.source.len() <= INLINE_SOURCE_BYTES_MAX;
            SentStep::Script(Box::new(Cow::Borrowed(call)), is_inline.then(|| call.source.clone()))
        }
        Step::Reply(_) => SentStep::Answered,
    });
    let kind = match &unit.kind {
        Kind::Atomic(_) | Kind::Watch => {
            let sent = |Watch { key, version, at }: &Watch| {
                SentWatch(key.clone(), version.map(|it| (it.group.0, it.index.0)), at.0)
            };
            SentKind::Atomic(unit.watches().iter().map(sent).collect())
        }
        Kind::Pipeline(transactions) => SentKind::Pipeline(transactions.clone()),
        Kind::Lingering(at) => {
            SentKind::Lingering(at.saturating_since(now).as_millis().try_into().unwrap_or(u8::MAX))
        }
    };
    let sent = SentUnit {
        terms: Cow::Borrowed(terms),
        steps: steps.collect(),
        kind,
        batch_max: unit.batch_max,
        order: unit.order,
    };
    let mut bytes = Vec::with_capacity(256);
    bytes.extend_from_slice(RELEASE.as_bytes());
    let bytes = postcard::serialize_with_flavor(&sent, bytes).ok()?;
    (bytes.len() <= FORWARDED_BYTES_MAX).then(|| bytes.into())
}

pub(super) fn unpack(
    now: Instant,
    owner: ConnectionId,
    payload: &[u8],
    sources: &mut Cache<Hash, Bytes>,
) -> Result<(Unit, Terms), Decline> {
    let sent = payload.strip_prefix(RELEASE.as_bytes()).and_then(|bytes| postcard::from_bytes(bytes).ok());
    let SentUnit { terms, steps, kind, batch_max, order } = sent.ok_or(Decline::Incompatible)?;
    let step = |step| {
        Ok(match step {
            SentStep::Op(op) => Step::Op(op.into_owned()),
            SentStep::Attempt(attempt) => Step::Op(attempt.into_owned().into_op()),
            SentStep::Settle(settle, context) => Step::Op(settle.into_owned().into_op(context)),
            SentStep::Script(call, source) => {
                if let Some(source) = source.filter(|_| sources.get(&call.hash).is_none()) {
                    sources.insert(Hash::of(&source), source.clone(), source.len());
                }
                let source = sources.get(&call.hash).ok_or(Decline::NeedsSource)?.clone();
                Step::Script(Box::new(Call { source, ..call.into_owned() }))
            }
            SentStep::Answered => Step::Reply(Reply::Nil),
        })
    };
    let after = |ms: u16| now + Duration::from_millis(ms.into());
    let kind = match kind {
        SentKind::Atomic(watches) => {
            let watch = |SentWatch(key, version, at)| Watch {
                key,
                version: version
                    .map(|(group, index)| Version { group: GroupId(group), index: LogIndex(index) }),
                at: LogIndex(at),
            };
            Kind::Atomic(watches.into_iter().map(watch).collect())
        }
        SentKind::Pipeline(transactions) => Kind::Pipeline(transactions),
        SentKind::Lingering(ms) => Kind::Lingering(after(ms.into())),
    };
    let steps = steps.into_iter().map(step).collect::<Result<_, _>>()?;
    // Only an optimistic transaction's commit carries receipts.
    let unit = Unit {
        kind,
        method: Method::Txn,
        batch_max,
        order,
        ..Unit::new(owner, steps, after(terms.timeout_ms))
    };
    if unit.writes() { Ok((unit, terms.into_owned())) } else { Err(Decline::Other) }
}
