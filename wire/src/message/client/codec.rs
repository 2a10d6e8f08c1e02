//! The encodings of client requests and replies.

use bytes::{BufMut, Bytes};

use super::{
    COMMAND_LIMIT, Command, Decline, Effect, KEY_LIMIT, Outcome, Pair, Refusal, Reply, Request, RequestBody,
    RouteHint, VALUE_LIMIT, Versioned, WriteRequest,
};
use crate::codec::{Encode, encode_whole, put_varint, varint_len};
use crate::message::MESSAGE_LIMIT;
use crate::message::data::TRANSACTION_BYTES_MAX;
use crate::message::format::{
    Amount, Blob, Boxed, Fixed, Flag, Many, Mark, Maybe, Plain, Shared, record, tagged,
};
use crate::rope::Rope;

const KEY: Blob = Blob(KEY_LIMIT);
const VALUE: Shared = Shared(VALUE_LIMIT);
/// The list format of a page, limited only by the message size.
const PAIRS: Many<Plain> = Many::of(MESSAGE_LIMIT / PAIR_MIN, PAIR_MIN, Plain);
/// Minimum encoded size of a [`Pair`].
const PAIR_MIN: usize = 4;

impl RequestBody {
    /// Encodes a command for [`RequestBody::Command`]. The leader appends these bytes to its log without re-encoding
    /// them.
    pub fn command(command: &Command) -> Bytes {
        encode_whole(command)
    }
}

impl WriteRequest<'_> {
    /// The tags of `ClientMessage::Request`, [`RequestBody::Command`] and [`Command::Write`].
    const TAGS: [u8; 3] = [1, 1, 2];

    fn command_len(&self) -> usize {
        let numbers = varint_len(self.seq) + varint_len(self.ack_below);
        1 + self.session.encoded_len() + numbers + self.write.encoded_len()
    }

    /// Appends everything that precedes the write.
    #[inline(always)]
    fn put_head<B: BufMut>(&self, out: &mut B) {
        let [request, command, write] = Self::TAGS;
        let len = self.command_len();
        out.put_u8(request);
        put_varint(out, self.id);
        self.group.encode(out);
        self.history.encode(out);
        out.put_u8(command);
        put_varint(out, len as u64);
        out.put_u8(write);
        self.session.encode(out);
        put_varint(out, self.seq);
        put_varint(out, self.ack_below);
    }
}

/// Produces the same bytes as the equivalent [`Request`], without encoding the command into a buffer first.
impl Encode for WriteRequest<'_> {
    #[inline]
    fn encode<B: BufMut>(&self, out: &mut B) {
        self.put_head(out);
        self.write.encode(out);
    }

    fn encode_shared(&self, out: &mut Rope) {
        self.put_head(out.own());
        self.write.encode_shared(out);
    }

    fn encoded_len(&self) -> usize {
        let command = self.command_len();
        let request = 1 + varint_len(self.id) + self.group.encoded_len() + self.history.encoded_len();
        request + 1 + varint_len(command as u64) + command
    }
}

record!(Request { id: Mark, group: Plain, history: Plain, body: Plain });

tagged!(RequestBody {
    1 => Command(command: Shared(COMMAND_LIMIT)),
    2 => Get { key: KEY, stale: Flag },
    3 => Scan { slots: Plain, after: Maybe(KEY), limit: Amount },
});

record!(Pair { key: KEY, value: VALUE, version: Plain });
record!(Versioned { value: VALUE, version: Plain });
record!(Reply { id: Mark, hint: Maybe(Plain), outcome: Plain });
record!(RouteHint { epoch: Plain, group: Plain, leader: Maybe(Plain) });

tagged!(Outcome {
    1 => Opened { session: Plain },
    2 => Applied { at: Plain, effect: Plain },
    3 => Read { at: Plain, found: Maybe(Plain) },
    4 => Page { at: Plain, pairs: PAIRS, more: Flag },
    5 => Stale { view: Plain, at: Plain, age_ms: Amount, found: Maybe(Plain) },
    6 => NeverApplies,
    7 => SessionExpired,
    8 => Refused(refusal: Plain),
    9 => Executed { at: Plain, decision: Blob(TRANSACTION_BYTES_MAX) },
    10 => Response(response: Boxed),
    11 => Backup(reply: Boxed),
    12 => Held,
    13 => Abandoned,
    14 => Large(reply: Boxed),
    15 => Download(reply: Boxed),
});

tagged!(Effect {
    1 => Written,
    2 => Deleted { previous: Maybe(Plain) },
    3 => Mismatch { actual: Maybe(Plain) },
});

tagged!(Refusal {
    1 => NotLeader,
    2 => WrongGroup { slot: Plain, epoch: Plain },
    3 => Overloaded,
    4 => Full,
    5 => TooLarge { limit: Amount },
    6 => OutOfWindow,
    7 => NotReady,
    8 => Forbidden,
    9 => HistoryForked { history: Plain },
    10 => Malformed,
    11 => TooFewReplicas { answer: Amount, needed: Amount },
    12 => Collection,
    13 => RestoreEnded,
    14 => Declined(reason: Plain),
    15 => Denied(denial: Boxed),
    16 => UnknownOption(tag: Fixed),
});

tagged!(Decline { 1 => Watched, 2 => Unacked, 3 => Guard, 4 => Contended, 5 => Predecessors, 6 => BlindWrite });
