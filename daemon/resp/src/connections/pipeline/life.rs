//! How far a connection has closed.

use haystack_commands::protocol::Reply;

#[derive(Debug, Default)]
pub(crate) enum Stage {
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
pub(crate) struct Life {
    pub(crate) stage: Stage,
    /// Whether the client has closed the connection. Input that it sent earlier may still be unread.
    pub(crate) has_hung_up: bool,
}

impl Life {
    /// Whether the client has closed at least its sending side.
    pub(crate) const fn has_closed(&self) -> bool {
        self.has_hung_up || matches!(self.stage, Stage::Ended)
    }

    pub(crate) const fn is_serving(&self) -> bool {
        matches!(self.stage, Stage::Open | Stage::Ended)
    }

    /// Whether no reply can reach the client.
    pub(crate) const fn is_abandoned(&self) -> bool {
        matches!(self.stage, Stage::Dropped | Stage::Disconnected)
    }
}
