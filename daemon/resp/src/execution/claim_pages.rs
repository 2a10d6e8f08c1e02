//! Lists the keys of claims in one partition, page by page.

use bytes::Bytes;
use haystack_client_core::data::{Answer, Request};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{Listed, Query, Response};

const PAGE_BYTES: u32 = 64 << 10;

/// Keys in order, without their values.
#[derive(Default)]
pub(super) struct ClaimPage {
    pub(super) entries: Vec<Listed>,
    /// The key after which the next page starts, unless this is the last page.
    pub(super) next: Option<Bytes>,
}

impl ClaimPage {
    pub(super) const fn request(slots: SlotRange, prefix: Bytes, after: Option<Bytes>) -> Request {
        Request::Query(Query::List { slots, prefix, after, limit: PAGE_BYTES, values: false })
    }

    /// Returns `None` if the answer is not one to [`Self::request`].
    pub(super) fn of(answer: Answer) -> Option<Self> {
        match answer {
            Answer::Response(Response::Page { entries, more, .. }) => {
                let next = entries.last().filter(|_| more).map(|last| last.key.clone());
                Some(Self { entries, next })
            }
            // Claims expire with their queue, so a page may have met only expired keys. Live ones may follow.
            Answer::Response(Response::Skipped(key)) => Some(Self { entries: Vec::new(), next: Some(key) }),
            _ => None,
        }
    }
}
