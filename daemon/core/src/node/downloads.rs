//! Keeps the values of answers that exceed one message, until their clients have fetched them
//! (wire/client/src/download.rs).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::NodeId;
use haystack_wire::message::client::{COMMAND_LIMIT, Outcome, Refusal};
use haystack_wire::message::download::{
    DOWNLOAD_IDLE_MAX, DOWNLOAD_LIMIT, DownloadReply, Layout, Outline, Token,
};
use haystack_wire::rng::Rng;

/// The most downloads at a time.
const DOWNLOADS_MAX: usize = 1024;
/// Downloads may keep this fraction of the memory limit alive, and one download more.
const MEMORY_DIVISOR: u64 = 4;
/// The memory that a download needs for each of its values.
const VALUE_OVERHEAD: u64 = 96;

/// A buffer's address and length.
type Identity = (usize, usize);

#[derive(Debug)]
struct Download {
    values: Vec<Identity>,
    layout: Layout,
    used: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Downloads {
    me: NodeId,
    open: BTreeMap<Token, Download>,
    /// Each buffer, and how often the downloads hold it. Many clients often read one value, which then takes its memory
    /// only once.
    buffers: BTreeMap<Identity, (Bytes, u32)>,
    bytes: u64,
    bytes_max: u64,
}

fn identity(value: &Bytes) -> Identity {
    (value.as_ptr().addr(), value.len())
}

impl Downloads {
    pub(super) fn new(me: NodeId, memory_limit: u64) -> Self {
        Self { me, bytes_max: memory_limit / MEMORY_DIVISOR, ..Self::default() }
    }

    pub(super) const fn set_memory_limit(&mut self, memory_limit: u64) {
        self.bytes_max = memory_limit / MEMORY_DIVISOR;
    }

    /// Converts an outcome for a client that can download. The values share their memory with the store.
    #[cold]
    pub(super) fn offer(&mut self, now: Instant, mut outcome: Outcome, rng: &mut Rng) -> Outcome {
        if !outcome.has_long_value() && outcome.encoded_len() <= COMMAND_LIMIT {
            return outcome;
        }
        let too_large = outcome.too_large();
        let (outline, values) = Outline::detach(outcome);
        let layout = outline.layout();
        if layout.bytes() > DOWNLOAD_LIMIT || outline.encoded_len() > COMMAND_LIMIT {
            return too_large;
        }
        // The download's own size is ignored, so that short downloads cannot starve a long one.
        if self.open.len() >= DOWNLOADS_MAX || self.bytes > self.bytes_max {
            return Outcome::Refused(Refusal::Overloaded);
        }
        let identities = values.iter().map(identity).collect();
        for value in values {
            let (buffer, holders) = self.buffers.entry(identity(&value)).or_insert((value, 0));
            self.bytes += VALUE_OVERHEAD + if *holders == 0 { buffer.len() as u64 } else { 0 };
            *holders += 1;
        }
        let token = Token { node: self.me, secret: u128::from_be_bytes(rng.bytes()) };
        self.open.insert(token, Download { values: identities, layout, used: now });
        DownloadReply::Detached { token, outline }.into()
    }

    pub(super) fn piece(&mut self, now: Instant, token: Token, number: u32) -> DownloadReply {
        let Some(download) = self.open.get_mut(&token) else { return DownloadReply::Gone(token) };
        download.used = now;
        let value = |index: usize| &self.buffers[&download.values[index]].0;
        let spans: Vec<_> =
            download.layout.spans(number).map(|(index, range)| value(index).slice(range)).collect();
        let bytes = if let [only] = &spans[..] { only.clone() } else { spans.concat().into() };
        DownloadReply::Piece { token, number, bytes }
    }

    pub(super) fn end(&mut self, token: Token) {
        for value in self.open.remove(&token).into_iter().flat_map(|download| download.values) {
            self.bytes -= VALUE_OVERHEAD;
            if let Entry::Occupied(held) = self.buffers.entry(value).and_modify(|(_, holders)| *holders -= 1)
                && held.get().1 == 0
            {
                self.bytes -= held.remove().0.len() as u64;
            }
        }
    }

    /// The bytes that only the downloads keep alive. A value that is still in the store costs nothing.
    pub(super) fn memory(&self) -> u64 {
        let own = |buffer: &Bytes| if buffer.is_unique() { buffer.len() as u64 } else { 0 };
        self.buffers.values().map(|(buffer, _)| VALUE_OVERHEAD + own(buffer)).sum()
    }

    /// Drops the downloads that their clients have abandoned.
    pub(super) fn expire(&mut self, now: Instant) {
        let idle = self.open.iter().filter(|(_, download)| download.used + DOWNLOAD_IDLE_MAX <= now);
        for token in idle.map(|(token, _)| *token).collect::<Vec<_>>() {
            self.end(token);
        }
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::ids::LogIndex;
    use haystack_wire::message::client::{VALUE_LIMIT, Versioned};
    use haystack_wire::message::data::UNCOMMITTED;

    use super::*;

    fn offer(downloads: &mut Downloads, value: &Bytes) -> Option<Token> {
        let found = Some(Versioned { value: value.clone(), version: UNCOMMITTED });
        let rng = &mut Rng::from_u64(downloads.open.len() as u64);
        match downloads.offer(Instant::ZERO, Outcome::Read { at: LogIndex(1), found }, rng) {
            Outcome::Download(reply) if let DownloadReply::Detached { token, .. } = *reply => Some(token),
            Outcome::Refused(Refusal::Overloaded) => None,
            _ => panic!("the value is long"),
        }
    }

    #[test]
    fn a_shared_value_counts_once_and_idle_downloads_make_room() {
        let limit = MEMORY_DIVISOR * 3 * VALUE_LIMIT as u64 / 2;
        let downloads = &mut Downloads::new(NodeId([1; 16]), limit);
        let [first, second] = [1, 2].map(|byte| Bytes::from(vec![byte; VALUE_LIMIT + 1]));
        let [idle, used, _] = [(); 3].map(|()| offer(downloads, &first).unwrap());
        assert!(offer(downloads, &second).is_some());
        assert_eq!(offer(downloads, &second), None);

        let later = Instant::ZERO + DOWNLOAD_IDLE_MAX;
        let last = DownloadReply::Piece { token: used, number: 6, bytes: first.slice(..1) };
        assert_eq!(downloads.piece(later, used, 6), last);
        downloads.expire(later);
        assert_eq!(downloads.piece(later, idle, 0), DownloadReply::Gone(idle));
        assert_eq!(downloads.bytes, first.len() as u64 + VALUE_OVERHEAD);
        assert_eq!(downloads.memory(), VALUE_OVERHEAD);
        drop((first, last));
        assert_eq!(downloads.memory(), downloads.bytes);
        downloads.end(used);
        assert_eq!((downloads.bytes, downloads.buffers.len()), (0, 0));
    }
}
