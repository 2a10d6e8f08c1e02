//! Connectionless fair-loss messages, sealed like handshake datagrams.
//!
//! Membership uses them before links exist, and to avoid a full mesh of links in large clusters. No state is kept and
//! replays are not detected, so handlers must be cheap and must not amplify traffic.

use std::net::SocketAddr;

use bytes::Bytes;
use haystack_base::ids::NodeId;
use haystack_base::time::{Duration, Instant};

use super::endpoint::Endpoint;
use super::{LinkEvent, SendError};
use crate::datagram::{ConnectionId, LongKind, Parameters, Versions};
use crate::seal::{Envelope, OpenedLong};

/// Longest gossip, in bytes: with header and seal it fits the 1,200 B that every path carries.
pub const GOSSIP_MAX_BYTES: usize = 1088;
/// Maximum unpolled gossip messages; more are dropped. Each takes 1 to 2 µs to process.
pub(super) const GOSSIP_WAITING: usize = 1024;
/// How many senders of datagrams with an unknown key are remembered, and for how long: longer than a node waits between two
/// requests to a silent seed.
const OTHER_KEYS_MAX: usize = 32;
const OTHER_KEY_TTL: Duration = Duration::from_secs(15);

impl Endpoint {
    /// The addresses that have recently sent a datagram with an unknown key, and whether it was gossip, which only daemons
    /// send. Nothing authenticates such a datagram, so this is a hint.
    pub fn other_keys(&self, now: Instant) -> impl Iterator<Item = (SocketAddr, bool)> {
        let recent = self.other_keys.iter().filter(move |(_, at)| now < *at + OTHER_KEY_TTL);
        recent.map(|(sender, _)| *sender)
    }

    pub(super) fn note_other_key(&mut self, now: Instant, from: SocketAddr, is_gossip: bool) {
        self.other_keys.retain(|(sender, _)| *sender != (from, is_gossip));
        if self.other_keys.len() == OTHER_KEYS_MAX {
            self.other_keys.pop_front();
        }
        self.other_keys.push_back(((from, is_gossip), now));
    }

    /// Sends a message that may be lost, duplicated or reordered. `versions` are the wire versions that `to` supports.
    /// If they are unknown, uses the version of the gossip just received from `to`, or else sends one copy per locally
    /// supported version.
    ///
    /// # Errors
    /// [`SendError::TooLong`] if the message exceeds [`GOSSIP_MAX_BYTES`]; [`SendError::WouldBlock`] if sealing fails.
    pub fn send_gossip(
        &mut self,
        to: SocketAddr,
        versions: Option<Versions>,
        message: &[u8],
    ) -> Result<(), SendError> {
        if message.len() > GOSSIP_MAX_BYTES {
            return Err(SendError::TooLong);
        }
        let me = self.config.local.node;
        let ours = self.config.limits.versions;
        match versions {
            // Send nothing if the two ends have no wire version in common.
            Some(theirs) => {
                ours.agree(theirs).map_or(Ok(()), |version| self.gossip_in(me, version, to, message))
            }
            // Reply with a single datagram, so that a spoofed request is not amplified.
            None => match self.gossip_heard.take_if(|(from, _)| *from == to) {
                Some((_, version)) => self.gossip_in(me, version, to, message),
                None => {
                    (ours.min..=ours.max).try_for_each(|version| self.gossip_in(me, version, to, message))
                }
            },
        }
    }

    /// Sends gossip as [`NodeId::ANONYMOUS`], one copy per wire version that this endpoint supports.
    ///
    /// # Errors
    /// As for [`Self::send_gossip`].
    pub fn send_anonymous_gossip(&mut self, to: SocketAddr, message: &[u8]) -> Result<(), SendError> {
        if message.len() > GOSSIP_MAX_BYTES {
            return Err(SendError::TooLong);
        }
        let Versions { min, max } = self.config.limits.versions;
        (min..=max).try_for_each(|version| self.gossip_in(NodeId::ANONYMOUS, version, to, message))
    }

    fn gossip_in(
        &mut self,
        sender: NodeId,
        version: u8,
        to: SocketAddr,
        message: &[u8],
    ) -> Result<(), SendError> {
        let envelope = Envelope {
            kind: LongKind::Gossip,
            version,
            dst_cid: ConnectionId(0),
            src_cid: ConnectionId(0),
            key_id: self.handshakes.sealer.active_key(),
            receiver: None,
        };
        let parameters = Parameters { message: Some(message), ..Parameters::default() };
        let mut out = Vec::with_capacity(GOSSIP_MAX_BYTES + 128);
        self.handshakes
            .sealer
            .seal_as(sender, &mut out, &envelope, &parameters)
            .map_err(|_| SendError::WouldBlock)?;
        self.stats.gossip_out += 1;
        self.post(to, out);
        Ok(())
    }

    pub(super) fn handle_gossip(&mut self, from: SocketAddr, opened: &OpenedLong<'_>) {
        let Some(message) = opened.parameters.message else { return };
        if self.gossip_waiting >= GOSSIP_WAITING {
            self.stats.drop_gossip_full += 1;
            return;
        }
        self.other_keys.retain(|((addr, _), _)| *addr != from);
        self.gossip_heard = Some((from, opened.header.version));
        self.stats.gossip_in += 1;
        self.gossip_waiting += 1;
        let message = Bytes::copy_from_slice(message);
        self.events.push_back(LinkEvent::Gossip { from, sender: opened.header.sender(), message });
    }
}
