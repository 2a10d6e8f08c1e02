//! Per-group heartbeats for ballot leader election, linearizable reads and leases.

use bytes::BufMut;

use super::format::{Counter, Fixed, Format, Plain, record};
use crate::codec::{Decode, DecodeError, Encode, Reader};
use crate::ids::{Ballot, GroupId, LogIndex, NodeId, ViewId};

/// Maximum encoded size of one group's heartbeat: a reply with three distinct ballots. A typical one takes about 45
/// bytes.
pub const HEARTBEAT_MAX: usize = 8 + 8 + 1 + 8 + 3 * (8 + 8 + 16) + 8 + 8;
/// Minimum encoded size of one group's heartbeat.
pub(super) const HEARTBEAT_MIN: usize = 1 + 1 + 1 + 18;

/// One group's part of a heartbeat message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupHeartbeat {
    /// The replication group.
    pub group: GroupId,
    /// The view.
    pub view: ViewId,
    /// The body.
    pub body: HeartbeatBody,
}

/// Maximum leader checks in one message, which then takes about 8 KiB at the largest encoding.
pub const LEADER_CHECKS_LIMIT: usize = 256;
/// Minimum encoded size of a leader check.
pub(super) const LEADER_CHECK_MIN: usize = 1 + 1 + 1 + 8;

/// A leader's question whether a voter is still promised to the leader's ballot. It is the short form of a read round's
/// heartbeat request. The voter confirms a check by sending it back, and changes no state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderCheck {
    /// The replication group.
    pub group: GroupId,
    /// The leader's view.
    pub view: ViewId,
    /// The number of the leader's ballot. Within a view, the number and the leader's ID identify the ballot.
    pub n: u64,
    /// The read round's nonce.
    pub nonce: u64,
}

record!(LeaderCheck { group: Plain, view: Plain, n: Counter, nonce: Fixed });

impl LeaderCheck {
    /// The check that can replace `sender`'s heartbeat request of a read round. `None` if the request also asks for a
    /// lease or reports another node's ballot.
    pub fn replacing(heartbeat: &GroupHeartbeat, sender: NodeId) -> Option<Self> {
        let HeartbeatBody::Ask(Heartbeat { nonce, ballot, lease: 0, .. }) = heartbeat.body else {
            return None;
        };
        (ballot.node == sender).then_some(Self {
            group: heartbeat.group,
            view: heartbeat.view,
            n: ballot.n,
            nonce,
        })
    }
}

/// The most replicas of which one voter and the leader are a majority.
pub const VOTE_REPLICAS_MAX: usize = 3;

/// A voter's confirmation that it was promised to the receiver's ballot after a forwarded request had reached it
/// (docs/internals/consensus.md#votes).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadVote {
    /// The voter's view.
    pub view: ViewId,
    /// The number of the ballot.
    pub n: u64,
}

record!(ReadVote { view: Plain, n: Counter });

/// Minimum duration of a leader lease, in milliseconds: two heartbeat rounds, each of which renews it.
pub const LEASE_MIN: u16 = 200;
/// Maximum duration of a leader lease, in milliseconds.
pub const LEASE_MAX: u16 = 1_000;

/// A heartbeat request or reply, or a notice from a leader that steps down.
///
/// The encoding begins with a type byte, whose low two bits select the body:
///
/// | Type byte | Body | Fields |
/// |---|---|---|
/// | 1 | `Ask` | `nonce` (8 bytes), `ballot`, `len`, `decided` |
/// | 1 + `0x04` | `Ask` with a lease | The same, then `lease` (2 bytes, 1 to 1,000) |
/// | 2 + flags | `Answer` | `nonce` (8 bytes), `promised`, `accepted_round`, `leader`, `len`, `decided` |
/// | 3 | `HandOver` | `ballot` |
/// | 3 + `0x04` | `ReleaseLease` | `ballot` |
///
/// The flags of an answer are `0x04` for `quorum_connected`, `0x08` for `happy`, `0x40` for `grants_lease` and `0x80` for
/// `is_disk_slow`. With `0x10`, `accepted_round` is omitted, and with `0x20`, `leader` is. An omitted ballot equals
/// `promised`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeartbeatBody {
    /// A heartbeat request.
    Ask(Heartbeat),
    /// A heartbeat reply.
    Answer(HeartbeatAck),
    /// The leader of `ballot` stops on purpose and asks the receiver to take over at once.
    HandOver {
        /// The ballot in which the sender leads.
        ballot: Ballot,
    },
    /// The leader of `ballot` permanently releases its lease, so the receiver may promise other ballots.
    ReleaseLease {
        /// The ballot in which the sender leads.
        ballot: Ballot,
    },
}

/// A heartbeat request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// Unique per heartbeat round, so that a late reply cannot count for a later round. If the lowest bit is
    /// set, the reply is sent reliably.
    pub nonce: u64,
    /// The highest leader ballot that the sender knows. Before the first election, this is the highest candidate's
    /// ballot, with `n` set to 0.
    pub ballot: Ballot,
    /// The sender's log length. It lets the receiver detect missing entries at the end of a log, but never counts as an
    /// acknowledgement.
    pub len: LogIndex,
    /// The requester's decided index.
    pub decided: LogIndex,
    /// The lease that the leader of `ballot` requests, in milliseconds up to [`LEASE_MAX`]; 0 for none. During a lease
    /// the receiver promises no other node's ballot.
    pub lease: u16,
}

/// A heartbeat reply: the responder's state when it was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatAck {
    /// The round's nonce.
    pub nonce: u64,
    /// The highest ballot that the responder has promised.
    pub promised: Ballot,
    /// The ballot in which the responder last accepted.
    pub accepted_round: Ballot,
    /// The responder's log length. It does not count as an acknowledgement of those entries.
    pub len: LogIndex,
    /// The responder's decided index.
    pub decided: LogIndex,
    /// The highest leader ballot that the responder knows.
    pub leader: Ballot,
    /// Whether a majority replied to the responder's own last heartbeat round.
    pub quorum_connected: bool,
    /// Whether the responder is a healthy leader or follows one.
    pub happy: bool,
    /// Whether the responder grants the requested lease, counted from when this reply was sent.
    pub grants_lease: bool,
    /// Whether the responder's disk keeps it waiting.
    pub is_disk_slow: bool,
}

record!(GroupHeartbeat { group: Plain, view: Plain, body: Plain });

/// Layout of the first byte of an encoded heartbeat body: the kind in the low two bits, and kind-specific flags above.
mod lead {
    pub(super) const KIND: u8 = 0b0000_0011;
    pub(super) const ASK: u8 = 1;
    pub(super) const ANSWER: u8 = 2;
    pub(super) const HAND_OVER: u8 = 3;
    /// In a request: a lease is requested, and its duration follows.
    pub(super) const LEASE: u8 = 0b0000_0100;
    /// With [`HAND_OVER`]: the leader only releases its lease, without a handover.
    pub(super) const RELEASE_LEASE: u8 = 0b0000_0100;
    /// In a reply: the responder is connected to a majority.
    pub(super) const QUORUM_CONNECTED: u8 = 0b0000_0100;
    pub(super) const HAPPY: u8 = 0b0000_1000;
    /// `accepted_round` equals `promised` and is omitted.
    pub(super) const SAME_ROUND: u8 = 0b0001_0000;
    /// `leader` equals `promised` and is omitted.
    pub(super) const SAME_LEADER: u8 = 0b0010_0000;
    /// In a reply: the lease is granted.
    pub(super) const GRANTS_LEASE: u8 = 0b0100_0000;
    pub(super) const SLOW_DISK: u8 = 0b1000_0000;
}

impl HeartbeatAck {
    fn lead(&self) -> u8 {
        let flag = |set: bool, flag: u8| if set { flag } else { 0 };
        lead::ANSWER
            | flag(self.quorum_connected, lead::QUORUM_CONNECTED)
            | flag(self.happy, lead::HAPPY)
            | flag(self.accepted_round == self.promised, lead::SAME_ROUND)
            | flag(self.leader == self.promised, lead::SAME_LEADER)
            | flag(self.grants_lease, lead::GRANTS_LEASE)
            | flag(self.is_disk_slow, lead::SLOW_DISK)
    }

    fn decode_after(lead: u8, reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let nonce = Fixed.get(reader, "HeartbeatAck.nonce")?;
        let promised = Ballot::decode(reader)?;
        let mut ballot = |same: u8| if lead & same == 0 { Ballot::decode(reader) } else { Ok(promised) };
        let accepted_round = ballot(lead::SAME_ROUND)?;
        let leader = ballot(lead::SAME_LEADER)?;
        Ok(Self {
            nonce,
            promised,
            accepted_round,
            len: LogIndex::decode(reader)?,
            decided: LogIndex::decode(reader)?,
            leader,
            quorum_connected: lead & lead::QUORUM_CONNECTED != 0,
            happy: lead & lead::HAPPY != 0,
            grants_lease: lead & lead::GRANTS_LEASE != 0,
            is_disk_slow: lead & lead::SLOW_DISK != 0,
        })
    }
}

impl Heartbeat {
    fn decode_after(lead: u8, reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut ask = Self {
            nonce: Fixed.get(reader, "Heartbeat.nonce")?,
            ballot: Ballot::decode(reader)?,
            len: LogIndex::decode(reader)?,
            decided: LogIndex::decode(reader)?,
            lease: 0,
        };
        if lead & lead::LEASE != 0 {
            ask.lease = reader.u16("Heartbeat.lease")?;
            if !(1..=LEASE_MAX).contains(&ask.lease) {
                return Err(DecodeError::Invalid("Heartbeat.lease"));
            }
        }
        Ok(ask)
    }
}

impl Encode for HeartbeatBody {
    fn encode<B: BufMut>(&self, out: &mut B) {
        match self {
            Self::Ask(ask) => {
                out.put_u8(lead::ASK | if ask.lease > 0 { lead::LEASE } else { 0 });
                out.put_u64(ask.nonce);
                ask.ballot.encode(out);
                ask.len.encode(out);
                ask.decided.encode(out);
                if ask.lease > 0 {
                    out.put_u16(ask.lease);
                }
            }
            Self::Answer(ack) => {
                out.put_u8(ack.lead());
                out.put_u64(ack.nonce);
                ack.promised.encode(out);
                if ack.accepted_round != ack.promised {
                    ack.accepted_round.encode(out);
                }
                if ack.leader != ack.promised {
                    ack.leader.encode(out);
                }
                ack.len.encode(out);
                ack.decided.encode(out);
            }
            Self::HandOver { ballot } => {
                out.put_u8(lead::HAND_OVER);
                ballot.encode(out);
            }
            Self::ReleaseLease { ballot } => {
                out.put_u8(lead::HAND_OVER | lead::RELEASE_LEASE);
                ballot.encode(out);
            }
        }
    }

    fn encoded_len(&self) -> usize {
        1 + match self {
            Self::Ask(ask) => {
                let lease = if ask.lease > 0 { 2 } else { 0 };
                8 + ask.ballot.encoded_len() + ask.len.encoded_len() + ask.decided.encoded_len() + lease
            }
            Self::Answer(ack) => {
                let other = |ballot: &Ballot| if *ballot == ack.promised { 0 } else { ballot.encoded_len() };
                let ballots = ack.promised.encoded_len() + other(&ack.accepted_round) + other(&ack.leader);
                8 + ballots + ack.len.encoded_len() + ack.decided.encoded_len()
            }
            Self::HandOver { ballot } | Self::ReleaseLease { ballot } => ballot.encoded_len(),
        }
    }
}

impl Decode for HeartbeatBody {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let lead = reader.u8("HeartbeatBody")?;
        match (lead & lead::KIND, lead & !lead::KIND) {
            (lead::ASK, flags) if flags & !lead::LEASE == 0 => {
                Heartbeat::decode_after(lead, reader).map(Self::Ask)
            }
            (lead::ANSWER, _) => HeartbeatAck::decode_after(lead, reader).map(Self::Answer),
            (lead::HAND_OVER, 0) => Ok(Self::HandOver { ballot: Ballot::decode(reader)? }),
            (lead::HAND_OVER, lead::RELEASE_LEASE) => {
                Ok(Self::ReleaseLease { ballot: Ballot::decode(reader)? })
            }
            _ => Err(DecodeError::Invalid("HeartbeatBody")),
        }
    }
}
