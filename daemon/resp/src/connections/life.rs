//! How far a connection has closed.

use crate::protocol::reply::Reply;

#[derive(Debug, Default)]
pub(super) enum Stage {
    #[default]
    Open,
    /// The client has closed its sending side. Commands already received still run, unless the client has timed out.
    Ended,
    /// No further command starts. The error, if any, is sent after the reply to the running command.
    Closing(Option<Reply>),
    /// The connection closes once its output is sent. The running command ends unanswered.
    Detached,
    /// No further output is sent to the client.
    Dropped,
    Disconnected,
}

#[derive(Debug, Default)]
pub(super) struct Life {
    pub(super) stage: Stage,
    /// Whether the client has closed the connection. Input that it sent earlier may still be unread.
    pub(super) has_hung_up: bool,
}

impl Life {
    /// Whether the client has closed at least its sending side.
    pub(super) const fn has_closed(&self) -> bool {
        self.has_hung_up || matches!(self.stage, Stage::Ended)
    }

    pub(super) const fn is_serving(&self) -> bool {
        matches!(self.stage, Stage::Open | Stage::Ended)
    }

    /// Whether no reply can reach the client.
    pub(super) const fn is_abandoned(&self) -> bool {
        matches!(self.stage, Stage::Dropped | Stage::Disconnected)
    }
}
