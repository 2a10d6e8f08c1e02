//! Client sessions and their reply caches.
//!
//! A session holds `ack_below` and the replies for the [`SESSION_WINDOW`] sequence numbers from there. Operations
//! outside this window are not applied. Inside it, a reply exists exactly if the operation was applied or fenced.

use core::hash::{BuildHasherDefault, Hasher};
use core::ops::Bound;
use std::collections::{BTreeSet, HashMap, VecDeque};

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{GroupId, LogIndex, SessionId, Slot, Version};
use haystack_wire::message::access::Principal;
use haystack_wire::message::client::SESSION_WINDOW;
use haystack_wire::message::data::{Decision, TransactionId, Update};
use smallvec::SmallVec;

use crate::digest::Digest;
use crate::limits::{REPLY_OVERHEAD, SESSION_OVERHEAD};
use crate::replies::{Answer, CachedReply};

/// Maximum changed sessions that await rehashing. Bounds a digest query to a few hundred microseconds, unless their
/// replies hold large values.
const CHANGED_LIMIT: usize = 1024;

/// A session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Session {
    /// Replies below this sequence number are dropped, and operations below it can no longer apply. At least 1.
    pub(super) ack_below: u64,
    /// The key that opened the session, from feature level 9 on.
    pub(super) owner: Option<Principal>,
    /// The last entry that changed the session: not part of the state, for copy-on-write only.
    pub(super) touched: LogIndex,
    /// Bytes of values in the replies.
    pub(super) pinned: u64,
    /// The session's contribution to the running digest; empty while it awaits rehashing.
    pub(super) counted: Digest,
    /// The cached replies, ordered by `seq`. A client that waits for each reply has only one, which is stored inline.
    pub(super) replies: SmallVec<CachedReply, 1>,
}

/// Where a sequence number is in a session's window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Window {
    Below,
    Inside,
    Beyond,
}

/// Locates `seq` relative to the window that starts at `ack_below`.
pub(super) const fn window(ack_below: u64, seq: u64) -> Window {
    match seq.checked_sub(ack_below) {
        None => Window::Below,
        Some(ahead) if ahead < SESSION_WINDOW => Window::Inside,
        Some(_) => Window::Beyond,
    }
}

impl Session {
    pub(super) const fn new(touched: LogIndex, owner: Option<Principal>) -> Self {
        Self { ack_below: 1, owner, touched, pinned: 0, counted: Digest::NOTHING, replies: SmallVec::new() }
    }

    pub(super) fn digest(&self, id: SessionId) -> Digest {
        Digest::of_session(id, self.ack_below, self.owner, &self.replies)
    }

    /// Hashes the session and adds it to a digest that does not yet include it.
    fn count(&mut self, id: SessionId, digest: &mut Digest) {
        self.counted = self.digest(id);
        *digest = digest.with(self.counted);
    }

    /// The reply to an operation, if it is cached.
    pub(super) fn reply(&self, seq: u64) -> Option<&CachedReply> {
        self.place(seq).ok().map(|at| &self.replies[at])
    }

    /// The index of `seq`'s reply, or its insertion point. Appending is the fast path.
    fn place(&self, seq: u64) -> Result<usize, usize> {
        match self.replies.last() {
            Some(last) if last.seq >= seq => self.replies.binary_search_by_key(&seq, |reply| reply.seq),
            _ => Err(self.replies.len()),
        }
    }

    /// Whether `ack_below` acknowledges every cached reply.
    pub(super) fn is_answered(&self, ack_below: u64) -> bool {
        // A request with an older `ack_below` is a delayed one, and cannot vouch for the operations since.
        ack_below >= self.ack_below && self.replies.last().is_none_or(|reply| reply.seq < ack_below)
    }

    /// Bytes that are freed when the replies below `ack_below` are forgotten.
    pub(super) fn freed(&self, ack_below: u64) -> u64 {
        let outgoing = self.replies.iter().filter(|reply| reply.seq < ack_below);
        outgoing.map(|reply| REPLY_OVERHEAD + reply.answer.pinned()).sum()
    }

    /// Bytes of values in the replies from `ack_below` on.
    pub(super) fn pinned_from(&self, ack_below: u64) -> u64 {
        self.replies.iter().filter(|reply| reply.seq >= ack_below).map(|reply| reply.answer.pinned()).sum()
    }
}

/// The updates of an encoded decision.
pub(super) fn updates_of(decision: &Bytes) -> Vec<Update> {
    decode_whole::<Decision>(decision, "decision").map(|decision| decision.updates).unwrap_or_default()
}

/// A session's unacknowledged transaction decisions that update other partitions, with their log positions.
pub(super) fn decisions_of(
    id: SessionId,
    session: &Session,
) -> impl Iterator<Item = (TransactionId, LogIndex, &Bytes)> {
    session.replies.iter().filter_map(move |reply| match &reply.answer {
        Answer::Executed(executed) if Decision::has_updates(&executed.1) => Some((
            TransactionId { session: id, seq: reply.seq, primary: reply.slot },
            executed.0.index,
            &executed.1,
        )),
        _ => None,
    })
}

/// A one-multiplication hasher for log positions and slots. It needs no secret: clients cannot choose positions, slots
/// are few, and the maps' order is never observed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PositionHasher(u64);

impl Hasher for PositionHasher {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }
    fn write_u16(&mut self, number: u16) {
        self.write_u64(u64::from(number));
    }
    fn write_u32(&mut self, number: u32) {
        self.write_u64(u64::from(number));
    }
    fn write_u64(&mut self, number: u64) {
        // The multiplier is 2^64 divided by the golden ratio. The halves are then mixed, because `HashMap` uses both
        // the high and the low bits.
        let product = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = product ^ product.rotate_right(32);
    }
}

/// A map by session ID. Its iteration order must not affect any result.
pub(super) type BySession<T> = HashMap<SessionId, T, BuildHasherDefault<PositionHasher>>;

/// All sessions of a group. Keeps totals in step with every change.
///
/// Every write changes a session, but the digest is rarely read. A changed session is therefore removed from the
/// running digest, and rehashed only on demand or after many others have changed.
#[derive(Debug)]
pub(super) struct Sessions {
    home: GroupId,
    map: BySession<Session>,
    order: BTreeSet<SessionId>,
    /// Sessions opened by this group, as opposed to inherited in a split.
    own: u64,
    replies: u64,
    pinned: u64,
    /// The digest of all sessions that are not in `changed`.
    counted: Digest,
    /// Sessions that await rehashing, without duplicates. Some may have ended.
    changed: VecDeque<SessionId>,
}

impl Sessions {
    pub(super) fn new(home: GroupId) -> Self {
        Self {
            home,
            map: BySession::default(),
            order: BTreeSet::new(),
            own: 0,
            replies: 0,
            pinned: 0,
            counted: Digest::NOTHING,
            changed: VecDeque::new(),
        }
    }

    /// How many sessions there are.
    pub(super) fn len(&self) -> u64 {
        self.map.len() as u64
    }

    /// How many sessions the group opened itself; the others came with a split.
    pub(super) const fn own(&self) -> u64 {
        self.own
    }

    /// How many replies are cached.
    pub(super) const fn replies(&self) -> u64 {
        self.replies
    }

    /// Bytes of values in all replies.
    pub(super) const fn pinned(&self) -> u64 {
        self.pinned
    }

    /// The memory of sessions and cached replies.
    pub(super) fn bytes(&self) -> u64 {
        self.len() * SESSION_OVERHEAD + self.replies() * REPLY_OVERHEAD + self.pinned()
    }

    /// See [`decisions_of`].
    pub(super) fn decisions(
        &self,
        session: SessionId,
    ) -> impl Iterator<Item = (TransactionId, LogIndex, &Bytes)> {
        self.get(session).into_iter().flat_map(move |found| decisions_of(session, found))
    }

    /// The digest of all sessions and replies.
    pub(super) fn digest(&self) -> Digest {
        let changed = self.changed.iter().filter_map(|id| Some(self.map.get(id)?.digest(*id)));
        changed.fold(self.counted, Digest::with)
    }

    pub(super) fn get(&self, id: SessionId) -> Option<&Session> {
        self.map.get(&id)
    }

    /// The sessions after `after`, or all of them, in the order of ids.
    pub(super) fn iter(&self, after: Option<SessionId>) -> impl Iterator<Item = (SessionId, &Session)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.order.range((from, Bound::Unbounded)).map(|id| (*id, &self.map[id]))
    }

    /// Adds a session without replies.
    pub(super) fn insert(&mut self, id: SessionId, mut session: Session) {
        assert!(session.replies.is_empty(), "replies come one by one");
        session.count(id, &mut self.counted);
        let fresh = self.order.insert(id) && self.map.insert(id, session).is_none();
        assert!(fresh, "a session is opened once");
        self.own += u64::from(id.group == self.home);
    }

    /// Removes a session and its replies.
    pub(super) fn remove(&mut self, id: SessionId) -> Option<Session> {
        let session = self.map.remove(&id)?;
        self.order.remove(&id);
        self.own -= u64::from(id.group == self.home);
        self.counted = self.counted.without(session.counted);
        self.replies -= session.replies.len() as u64;
        self.pinned -= session.pinned;
        Some(session)
    }

    /// Copies all sessions for the new group `home`, and moves the replies for slots from `slot` on into the copies.
    pub(super) fn split(&mut self, slot: Slot, home: GroupId) -> Self {
        let mut map = BySession::with_capacity_and_hasher(self.map.len(), Default::default());
        let mut moved = Self { order: self.order.clone(), ..Self::new(home) };
        // Every session is visited anyway, so rebuild the digest from scratch.
        self.counted = Digest::NOTHING;
        self.changed.clear();
        for id in &self.order {
            let session = self.map.get_mut(id).expect("every session has its place in the order");
            // Both halves keep the session, since its client may retry in either. A reply goes to the half that owns
            // its slot, where that retry will arrive.
            let mut copy = Session { pinned: 0, replies: SmallVec::new(), ..*session };
            let outgoing = session.replies.extract_if(.., |reply| reply.slot >= slot);
            for reply in outgoing {
                copy.pinned += reply.answer.pinned();
                copy.replies.push(reply);
            }
            session.pinned -= copy.pinned;
            moved.pinned += copy.pinned;
            moved.replies += copy.replies.len() as u64;
            session.count(*id, &mut self.counted);
            copy.count(*id, &mut moved.counted);
            map.insert(*id, copy);
        }
        self.pinned -= moved.pinned;
        self.replies -= moved.replies;
        Self { map, ..moved }
    }

    /// Looks up a session for modification.
    #[inline(always)]
    pub(super) fn open(&mut self, id: SessionId) -> Option<Open<'_>> {
        if self.changed.len() > CHANGED_LIMIT {
            self.count_oldest_change();
        }
        Some(Open {
            id,
            session: self.map.get_mut(&id)?,
            replies: &mut self.replies,
            pinned: &mut self.pinned,
            counted: &mut self.counted,
            changed: &mut self.changed,
        })
    }

    /// Rehashes the oldest changed session, to bound the work of a digest query.
    #[inline(never)]
    fn count_oldest_change(&mut self) {
        if let Some(first) = self.changed.pop_front()
            && let Some(session) = self.map.get_mut(&first)
        {
            session.count(first, &mut self.counted);
        }
    }
}

/// A mutable session handle that keeps the totals and the digest up to date.
#[derive(Debug)]
pub(super) struct Open<'a> {
    pub(super) id: SessionId,
    session: &'a mut Session,
    replies: &'a mut u64,
    pinned: &'a mut u64,
    counted: &'a mut Digest,
    changed: &'a mut VecDeque<SessionId>,
}

impl core::ops::Deref for Open<'_> {
    type Target = Session;
    fn deref(&self) -> &Session {
        self.session
    }
}

impl Open<'_> {
    /// Marks the session as changed by the entry at `at`.
    pub(super) fn touch(&mut self, at: LogIndex) {
        self.session.touched = at;
        if self.session.counted != Digest::NOTHING {
            *self.counted = self.counted.without(self.session.counted);
            self.session.counted = Digest::NOTHING;
            self.changed.push_back(self.id);
        }
    }

    /// Advances the window to `ack_below` and drops the replies below it.
    #[inline(always)]
    pub(super) fn acknowledge(&mut self, ack_below: u64) {
        let session = &mut *self.session;
        // The window never moves back, or a delayed copy of an operation whose reply is gone would apply again.
        if ack_below <= session.ack_below {
            return;
        }
        session.ack_below = ack_below;
        let old = session.replies.partition_point(|reply| reply.seq < ack_below);
        let outgoing = session.replies.drain(..old);
        *self.replies -= old as u64;
        if session.pinned > 0 {
            let pinned: u64 = outgoing.map(|reply| reply.answer.pinned()).sum();
            session.pinned -= pinned;
            *self.pinned -= pinned;
        }
    }

    /// Changes the position in a transaction's reply, if that is still cached.
    pub(super) fn move_reply(&mut self, seq: u64, at: Version) {
        if let Ok(place) = self.session.place(seq)
            && let Answer::Executed(executed) = &mut self.session.replies[place].answer
        {
            executed.0 = at;
        }
    }

    /// Caches the reply of an operation that is inside the window and has no reply yet.
    #[inline(always)]
    pub(super) fn remember(&mut self, reply: CachedReply) {
        let session = &mut *self.session;
        assert_eq!(window(session.ack_below, reply.seq), Window::Inside, "replies are of the window");
        let pinned = reply.answer.pinned();
        if pinned > 0 {
            session.pinned += pinned;
            *self.pinned += pinned;
        }
        *self.replies += 1;
        let at = session.place(reply.seq).expect_err("an operation is answered once");
        let replies = &mut session.replies;
        if replies.len() == replies.capacity() {
            // Grow in small steps instead of reserving a whole window, since most sessions have one outstanding
            // operation.
            replies.reserve_exact(replies.len().clamp(2, 16));
        }
        if at == replies.len() { replies.push(reply) } else { replies.insert(at, reply) }
    }
}
