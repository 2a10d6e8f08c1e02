//! The input and the effects of one step of one replica.

use crate::bounds::Node;
use crate::packet::{Packet, PacketId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Input {
    Deliver(PacketId),
    /// Campaign in the ballot with this number.
    Lead(u8),
    Propose(u8),
    /// Receive a Nack that names a ballot above all others.
    ///
    /// A Nack either is ignored or makes its receiver step down, which the election may also order at any time. This
    /// input is therefore always possible for a leader, and the network need not record the Nacks that are sent.
    Nack,
    /// Time out on the source of an adoption.
    Stall,
    /// Fire the retransmission timer for this peer.
    Retransmit(Node),
    /// Write all changes to the disk, and learn that they are there.
    Sync,
    BeginSync,
    EndSync,
    Restart,
    /// Complete the fetch of a snapshot.
    Fetched,
    /// Free the state to make room for the snapshot that is being fetched.
    FreeState,
}

#[derive(Debug, Default)]
pub(crate) struct Effects {
    pub(crate) sent: Vec<Packet>,
    /// Notable things that happened. Tests require them, to show that a search is not vacuous.
    pub(crate) events: Vec<&'static str>,
}
