//! What a command has asked of other connections, and what their confirmations mean for its reply.

use std::time::Duration;

use haystack_commands::protocol::Reply;

use super::Client;
use super::confirmation::{Confirmation, Outcome};
use super::interrupts::{Action, Interrupt};

/// How often a waiting command looks for its confirmations.
pub(crate) const POLL_PERIOD: Duration = Duration::from_millis(1);

/// The reply to a command that another daemon has not confirmed in time.
pub(crate) fn unconfirmed_by_daemon() -> Reply {
    Reply::error("UNCERTAIN a daemon did not answer, and may still apply the command; repeat it")
}

#[derive(Debug, Default)]
pub(crate) struct Effects {
    awaited: Vec<Confirmation>,
    /// A pop that is already running may end the blocked command before this request does.
    unblock: Option<Confirmation>,
    /// The number of connections that the command is the first to kill or unblock.
    pub(crate) count: usize,
    /// The caller cannot wait for its own end, so it closes after its reply.
    pub(crate) kills_caller: bool,
}

impl Effects {
    pub(crate) const fn is_empty(&self) -> bool {
        self.awaited.is_empty()
    }

    /// Waits for an equal request that is still on its way, if there is one. A repeated command must not succeed sooner.
    fn joins(&mut self, earlier: Option<&Confirmation>) -> bool {
        let earlier = earlier.filter(|it| !it.has_arrived());
        self.awaited.extend(earlier.cloned());
        earlier.is_some()
    }

    pub(crate) fn kill(&mut self, client: &Client) -> Option<Interrupt> {
        let mut inbox = client.inbox.write();
        if self.joins(inbox.kill.as_ref()) {
            return None;
        }
        let (confirmation, ack) = Confirmation::pair();
        inbox.kill = Some(confirmation.clone());
        self.awaited.push(confirmation);
        self.count += 1;
        inbox.push(Action::Kill(ack))
    }

    pub(crate) fn unblock(&mut self, client: &Client, reply: Reply) -> Option<Interrupt> {
        let mut inbox = client.inbox.write();
        if self.joins(inbox.unblock.as_ref()) {
            return None;
        }
        let (confirmation, ack) = Confirmation::pair();
        inbox.unblock = Some(confirmation.clone());
        self.unblock = Some(confirmation.clone());
        self.awaited.push(confirmation);
        self.count += 1;
        inbox.push(Action::Unblock(reply, ack))
    }

    pub(crate) fn is_pending(&self) -> bool {
        !self.awaited.iter().all(Confirmation::has_arrived)
    }

    /// The number of connections on which the command is not known to be in effect.
    pub(crate) fn unconfirmed(&self) -> usize {
        self.awaited.iter().filter(|it| matches!(it.outcome(), None | Some(Outcome::Uncertain))).count()
    }

    /// Whether the client that `CLIENT UNBLOCK` has counted was no longer blocked.
    pub(crate) fn has_missed(&self) -> bool {
        self.unblock.as_ref().is_some_and(|it| it.outcome() == Some(Outcome::Moot))
    }

    /// Corrects a reply that has assumed all requests to apply.
    pub(crate) fn amend(&self, reply: &mut Reply) {
        let unconfirmed = self.unconfirmed();
        if unconfirmed > 0 {
            *reply = Reply::error(format!(
                "UNCERTAIN the command may still apply to {unconfirmed} of {} connections, whose thread is stalled or \
                 whose last command is undecided; repeat it",
                self.awaited.len()
            ));
        } else if self.has_missed() {
            *reply = Reply::Integer(0);
        }
    }
}
