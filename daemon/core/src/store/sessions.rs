//! Client sessions and the replies they remember.
//!
//! Of a session the state holds `ack_below` and the replies of a window of [`SESSION_WINDOW`] sequence numbers from
//! there on. Nothing below is ever applied (any more), nothing above the window is applied yet; inside, a reply is
//! there if and only if the operation applied or was fenced off.

use core::hash::{BuildHasherDefault, Hasher};
use core::ops::Bound;
use std::collections::{BTreeSet, HashMap, VecDeque};

use bytes::Bytes;
use haystack_wire::ids::{GroupId, LogIndex, SessionId, Slot, Version};
use haystack_wire::message::client::{Effect, Outcome, SESSION_WINDOW};
use smallvec::SmallVec;

use super::REPLY_OVERHEAD;
use super::digest::Digest;

/// Most sessions that the running digest waits for (judgement): to hash them takes whoever asks for the digest some hundred
/// microseconds, and longer only where their replies hold long values.
const CHANGED_LIMIT: usize = 1024;

/// What a remembered reply says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// Fenced off.
    NeverApplies,
    /// Set a value, as this group at this position: by far the most, so they need no allocation, and no [`Version`],
    /// whose padding would make every reply longer.
    Written(GroupId, LogIndex),
    /// Applied with another effect.
    Saw(Box<(Version, Effect)>),
    /// A transaction, and its encoded decision.
    Executed(Box<(Version, Bytes)>),
}

impl Answer {
    pub(super) fn new(at: Version, effect: Effect) -> Self {
        match effect {
            Effect::Written => Self::Written(at.group, at.index),
            effect => Self::Saw(Box::new((at, effect))),
        }
    }

    pub(super) fn outcome(&self) -> Outcome {
        match self {
            Self::NeverApplies => Outcome::NeverApplies,
            Self::Written(group, index) => {
                Outcome::Applied { at: Version { group: *group, index: *index }, effect: Effect::Written }
            }
            Self::Saw(saw) => Outcome::Applied { at: saw.0, effect: saw.1.clone() },
            Self::Executed(executed) => Outcome::Executed { at: executed.0, decision: executed.1.clone() },
        }
    }

    /// Bytes of values that the answer keeps in memory.
    pub(super) fn pinned(&self) -> u64 {
        match self {
            Self::Saw(saw) => match &saw.1 {
                Effect::Mismatch { actual: Some(actual) } => actual.value.len() as u64,
                _ => 0,
            },
            Self::Executed(executed) => executed.1.len() as u64,
            Self::NeverApplies | Self::Written(..) => 0,
        }
    }
}

/// The reply to one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Remembered {
    /// The operation.
    pub(super) seq: u64,
    /// The slot of its key, by which a split knows which replies move.
    pub(super) slot: Slot,
    /// The reply.
    pub(super) answer: Answer,
}

/// A session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Session {
    /// Replies below this are forgotten, and operations below it never apply (any more). At least 1.
    pub(super) ack_below: u64,
    /// The last entry that changed the session: not part of the state, for copy-on-write only.
    pub(super) touched: LogIndex,
    /// Bytes of values in the replies.
    pub(super) pinned: u64,
    /// What the running digest has of the session: nothing once it changed, until it is counted again.
    pub(super) counted: Digest,
    /// In the order of `seq`. A client that waits for each reply has one, which is stored inline.
    pub(super) replies: SmallVec<[Remembered; 1]>,
}

/// Where a sequence number is in a session's window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Window {
    Below,
    Inside,
    Beyond,
}

/// The window that starts at `ack_below`.
pub(super) const fn window(ack_below: u64, seq: u64) -> Window {
    match seq.checked_sub(ack_below) {
        None => Window::Below,
        Some(ahead) if ahead < SESSION_WINDOW => Window::Inside,
        Some(_) => Window::Beyond,
    }
}

impl Session {
    /// A session as it is opened.
    pub(super) const fn new(touched: LogIndex) -> Self {
        Self { ack_below: 1, touched, pinned: 0, counted: Digest::NOTHING, replies: SmallVec::new_const() }
    }

    /// Adds its elements to a running digest that has none of them.
    fn count(&mut self, id: SessionId, digest: &mut Digest) {
        self.counted = Digest::of_session(id, self);
        *digest = digest.with(self.counted);
    }

    /// The reply to an operation, if it is remembered.
    pub(super) fn reply(&self, seq: u64) -> Option<&Remembered> {
        self.place(seq).ok().map(|at| &self.replies[at])
    }

    /// Where the reply to an operation is, or belongs. Mostly it is the next.
    fn place(&self, seq: u64) -> Result<usize, usize> {
        match self.replies.last() {
            Some(last) if last.seq >= seq => self.replies.binary_search_by_key(&seq, |reply| reply.seq),
            _ => Err(self.replies.len()),
        }
    }

    /// Whether a client that acknowledges all replies below `ack_below` has them all.
    pub(super) fn is_answered(&self, ack_below: u64) -> bool {
        ack_below >= self.ack_below && self.replies.last().is_none_or(|reply| reply.seq < ack_below)
    }

    /// Bytes that are freed when the replies below `ack_below` are forgotten.
    pub(super) fn freed(&self, ack_below: u64) -> u64 {
        let going = self.replies.iter().filter(|reply| reply.seq < ack_below);
        going.map(|reply| REPLY_OVERHEAD + reply.answer.pinned()).sum()
    }

    /// Bytes of values in the replies from `ack_below` on.
    pub(super) fn pinned_from(&self, ack_below: u64) -> u64 {
        self.replies.iter().filter(|reply| reply.seq >= ack_below).map(|reply| reply.answer.pinned()).sum()
    }
}

/// A hasher for log positions and slots: one multiplication. Positions are not the clients' to choose, slots are few,
/// and the maps that use it are never walked, so it needs no secret.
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
        // 2^64 divided by the golden ratio; the map takes its bits from both ends of the hash.
        let product = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = product ^ product.rotate_right(32);
    }
}

/// A map by session that is never walked.
pub(super) type BySession<T> = HashMap<SessionId, T, BuildHasherDefault<PositionHasher>>;

/// All sessions of a group. Keeps totals in step with every change.
///
/// Every write changes a session, and hardly ever does anybody ask for the digest in between. So a session that changes
/// is taken out of the running digest, and what it is by then is hashed when somebody asks, or when many others changed
/// since.
#[derive(Debug)]
pub(super) struct Sessions {
    home: GroupId,
    map: BySession<Session>,
    order: BTreeSet<SessionId>,
    /// How many were opened by the group itself.
    own: u64,
    replies: u64,
    pinned: u64,
    /// Of all sessions but those that changed.
    counted: Digest,
    /// Those, each once, and some that ended since.
    changed: VecDeque<SessionId>,
}

impl Sessions {
    /// No sessions of the group `home`.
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

    /// How many replies are remembered.
    pub(super) const fn replies(&self) -> u64 {
        self.replies
    }

    /// Bytes of values in all replies.
    pub(super) const fn pinned(&self) -> u64 {
        self.pinned
    }

    /// The digest of all sessions and replies.
    pub(super) fn digest(&self) -> Digest {
        let changed = self.changed.iter().filter_map(|id| Some(Digest::of_session(*id, self.map.get(id)?)));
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

    /// Makes the sessions of the group `home`, to which the slots from `slot` on go: every session, with the replies
    /// of those slots, which are gone from here.
    pub(super) fn split(&mut self, slot: Slot, home: GroupId) -> Self {
        let mut map = BySession::with_capacity_and_hasher(self.map.len(), Default::default());
        let mut moved = Self { order: self.order.clone(), ..Self::new(home) };
        // All are looked at anyway, and hashed as they are from now on.
        self.counted = Digest::NOTHING;
        self.changed.clear();
        for id in &self.order {
            let session = self.map.get_mut(id).expect("every session has its place in the order");
            let mut copy = Session { pinned: 0, replies: SmallVec::new(), ..*session };
            let going = session.replies.drain_filter(|reply| reply.slot >= slot);
            for reply in going {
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

    /// A session that may be about to change.
    pub(super) fn open(&mut self, id: SessionId) -> Option<Open<'_>> {
        // The one that is out of the digest longest goes back, so that whoever asks has little left to do.
        if self.changed.len() > CHANGED_LIMIT
            && let Some(first) = self.changed.pop_front()
            && let Some(session) = self.map.get_mut(&first)
        {
            session.count(first, &mut self.counted);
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
}

/// A session, looked up to be changed.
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
    /// The entry at `at` changes it.
    pub(super) fn touch(&mut self, at: LogIndex) {
        self.session.touched = at;
        if self.session.counted != Digest::NOTHING {
            *self.counted = self.counted.without(self.session.counted);
            self.session.counted = Digest::NOTHING;
            self.changed.push_back(self.id);
        }
    }

    /// Forgets what is below `ack_below`, if that is news.
    pub(super) fn acknowledge(&mut self, ack_below: u64) {
        let session = &mut *self.session;
        if ack_below <= session.ack_below {
            return;
        }
        session.ack_below = ack_below;
        let old = session.replies.partition_point(|reply| reply.seq < ack_below);
        let going = session.replies.drain(..old);
        *self.replies -= old as u64;
        if session.pinned > 0 {
            let pinned: u64 = going.map(|reply| reply.answer.pinned()).sum();
            session.pinned -= pinned;
            *self.pinned -= pinned;
        }
    }

    /// Remembers the reply to an operation of the window that has none yet.
    pub(super) fn remember(&mut self, reply: Remembered) {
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
            // One outstanding operation is the common case: the window is not reserved in advance.
            replies.reserve_exact(replies.len().clamp(2, 16));
        }
        if at == replies.len() { replies.push(reply) } else { replies.insert(at, reply) }
    }
}
