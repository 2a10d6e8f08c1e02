//! The replies of a [download](super::download), which an [`Outcome`](super::client::Outcome) may contain.

use bytes::Bytes;

use super::MESSAGE_LIMIT;
use super::format::{Amount, Blob, Fixed, Many, Plain, record, tagged};
use super::limits::COMMAND_LIMIT;
use crate::ids::NodeId;

/// The length of every piece but a download's last.
pub const PIECE_BYTES: usize = 256 << 10;

/// Names a download.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Token {
    /// The node that keeps the values. Other nodes forward requests to it.
    pub node: NodeId,
    /// A random number. Knowing it proves the right to read the values.
    pub secret: u128,
}

/// The answer to a [`DownloadRequest`](super::download::DownloadRequest).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DownloadReply {
    /// The answer's values must be downloaded.
    Detached {
        /// The download.
        token: Token,
        /// The rest of the answer.
        outline: Outline,
    },
    /// A piece.
    Piece {
        /// The download.
        token: Token,
        /// The piece's number.
        number: u32,
        /// The piece's bytes.
        bytes: Bytes,
    },
    /// The node does not have the values, so the client must repeat its request.
    Gone(Token),
}

/// An answer without its detached values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outline {
    /// The encoded [`Outcome`](super::client::Outcome), in which each detached value is empty.
    pub outcome: Bytes,
    /// The detached values, in order.
    pub gaps: Vec<Gap>,
}

/// The place of a detached value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The number of values before it in the answer.
    pub position: u32,
    /// Its length.
    pub len: u32,
}

tagged!(DownloadReply {
    1 => Detached { token: Plain, outline: Plain },
    2 => Piece { token: Plain, number: Amount, bytes: Blob(PIECE_BYTES) },
    3 => Gone(token: Plain),
});
record!(Token { node: Plain, secret: Fixed });
record!(Outline { outcome: Blob(COMMAND_LIMIT), gaps: Many::of(MESSAGE_LIMIT / 2, 2, Plain) });
record!(Gap { position: Amount, len: Amount });
