//! Changes the cluster's read lease at random, as `haystackctl config set read_lease` does.

use haystack_client::core::data::Control;
use haystack_client::core::{Answer, Client, Completion, OpId};
use haystack_core::directory::machine::DirectoryCommand;
use haystack_kit::Dice;
use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::election::{LEASE_MAX, LEASE_MIN};
use haystack_wire::message::splitting::ModeSetting;

use super::sender::Sender;
use crate::actor::Record;
use crate::check::journal::Moment;
use crate::check::{Check, ensure};
use crate::clock::Clock;

/// The cluster's setting, in milliseconds. With `None`, each daemon follows its own config.
type Setting = Option<u16>;

/// A change that awaits its reply.
#[derive(Clone, Copy, Debug)]
struct PendingChange {
    id: OpId,
    setting: Setting,
    /// The number of commands that the directory had applied when the request was sent.
    since: usize,
    sent: Moment,
}

/// The part of an administrator that changes the lease, independently of its other requests.
#[derive(Debug)]
pub(super) struct LeaseChanger {
    dice: Dice,
    /// Mean nanoseconds between two changes.
    think: u64,
    wakes: u64,
    asked: Option<PendingChange>,
    /// The setting before the last change, if that change is to be taken back.
    reversal: Option<Setting>,
}

/// The settings that these commands of the directory have stored, in order.
pub(crate) fn settings(commands: &[DirectoryCommand]) -> impl Iterator<Item = Setting> {
    commands.iter().filter_map(|command| match command {
        DirectoryCommand::SetMode { mode, .. } => Some(mode.read_lease_ms),
        _ => None,
    })
}

/// Checks that a confirmed setting was in force at some time since its request. It needs no command of its own if the
/// directory already had it, and another administrator may have replaced it before the reply.
fn check_confirmed(who: &str, setting: Setting, commands: &[DirectoryCommand], since: usize) -> Check {
    let (earlier, later) = commands.split_at(since);
    let before = settings(earlier).last().flatten();
    ensure!(
        before == setting || settings(later).any(|stored| stored == setting),
        Definite,
        "{who} got Done for the read lease {setting:?}, which was not applied: the directory had {before:?}"
    );
    Ok(())
}

impl LeaseChanger {
    pub(super) fn new(think: u64, mut dice: Dice, now: u64) -> Self {
        Self { wakes: now + dice.wait(think), dice, think, asked: None, reversal: None }
    }

    /// The time of the next request, unless one is pending.
    pub(super) fn wakes(&self) -> Option<u64> {
        self.asked.is_none().then_some(self.wakes)
    }

    /// Sends a request if one is due.
    pub(super) fn begin(
        &mut self,
        now: u64,
        clock: Clock,
        core: &mut Client,
        sender: &mut Sender,
        record: &mut Record,
    ) {
        if self.wakes().is_none_or(|wakes| wakes > now) {
            return;
        }
        self.wakes = now + self.dice.wait(self.think);
        // The extremes differ most if a grant is counted with the wrong length.
        let any = self.dice.range(LEASE_MIN.into(), LEASE_MAX.into()) as u16;
        let choices = [None, Some(0), Some(0), Some(LEASE_MIN), Some(LEASE_MAX), Some(any)];
        let is_reversal = self.reversal.is_some();
        let setting = self.reversal.take().unwrap_or_else(|| choices[self.dice.index(choices.len())]);
        let Some(id) =
            sender.send(core, now, clock, Control::SetMode(ModeSetting::ReadLease(setting)), is_reversal)
        else {
            return;
        };
        let since = record.references.commands().len();
        self.asked = Some(PendingChange { id, setting, since, sent: record.journal.note_lease(setting) });
        if let Some(due) = sender.reversal_time(now) {
            self.reversal = Some(record.references.directory().mode().read_lease_ms);
            self.wakes = due;
        }
    }

    /// Checks a reply. Returns `None` if it belongs to another request.
    pub(super) fn end(&mut self, who: &str, completion: &Completion, record: &mut Record) -> Option<Check> {
        let asked = self.asked.take_if(|asked| asked.id == completion.op)?;
        let is_done =
            matches!(&completion.outcome, Ok(Answer::Admin(reply)) if matches!(**reply, AdminReply::Done(_)));
        let commands = record.references.commands();
        let confirmed =
            if is_done { check_confirmed(who, asked.setting, commands, asked.since) } else { Ok(()) };
        Some(
            confirmed
                .and_then(|()| record.journal.end(asked.sent, completion, record.references.directory())),
        )
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::ids::Epoch;
    use haystack_wire::message::maintenance::ClusterMode;

    use super::*;

    #[test]
    fn confirmed_lease_must_have_been_in_force_since_its_request() {
        let commands =
            [Some(0), Some(200), Some(300), Some(400)].map(|read_lease_ms| DirectoryCommand::SetMode {
                epoch: Epoch(1),
                mode: ClusterMode { read_lease_ms, ..ClusterMode::default() },
            });
        let is_accepted = |setting, since| check_confirmed("a1", setting, &commands, since).is_ok();
        assert!(is_accepted(None, 0) && is_accepted(Some(200), 2) && is_accepted(Some(300), 2));
        assert!(!is_accepted(None, 1) && !is_accepted(Some(0), 2) && !is_accepted(Some(500), 0));
    }
}
