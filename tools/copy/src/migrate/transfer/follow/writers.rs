//! Keeps the import from finishing while a possible writer is connected to the source. A write after the end would stay
//! there, and no silence is long enough to rule that out.

use std::time::Duration;

use super::{Follower, ROUND_PERIOD};
use crate::clock::{Limit, pause};
use crate::failure::{Exit, Failure};

/// How long the clients may take to disconnect if no operator can be asked. The applications are down meanwhile.
const UNATTENDED_TIMEOUT: Duration = Duration::from_secs(20);

impl Follower<'_, '_> {
    /// Tells the operator which clients must be stopped.
    pub(super) fn name_writers(&mut self) -> Result<(), Failure> {
        if self.transfer.ignores_clients {
            return Ok(());
        }
        let writers = self.source.writers()?;
        // Sentinels subscribe to a channel, as the follower does. They never disconnect, and a script cannot overrule that.
        let may_have_sentinels =
            self.source.survey().0.iter().any(|it| it.topics > 1 && !it.replicas.is_empty());
        if writers.has_unlisted && may_have_sentinels && !self.cue.is_attended() {
            let message = "the source may have Sentinels, but refuses CLIENT LIST, so they would count as writers. Grant \
                           the user `+client|list`, or add --ignore-clients";
            return Err(Failure::new(Exit::No, message));
        }
        if !writers.is_empty() {
            self.transfer.meter.say(&format!(
                "{writers}\nThe import finishes only once they have disconnected, unless it runs with --ignore-clients"
            ));
        }
        Ok(())
    }

    /// Repeats `meanwhile` until no possible writer is connected, or the operator overrules that.
    pub(super) fn await_writers(
        &mut self,
        meanwhile: fn(&mut Self) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let limit = Limit::of(UNATTENDED_TIMEOUT);
        let mut has_told = false;
        while !self.transfer.ignores_clients {
            let writers = self.source.writers()?;
            if writers.is_empty() {
                break;
            } else if !std::mem::replace(&mut has_told, true) {
                // Only an answer to this question counts.
                self.cue.take_consent();
                let advice = if self.cue.is_attended() {
                    ". If none of them writes, type `yes` to finish now".to_owned()
                } else {
                    format!(", for up to {} s", UNATTENDED_TIMEOUT.as_secs())
                };
                self.transfer.meter.say(&format!("{writers}\nWaiting for them to disconnect{advice}"));
            } else if limit.left().is_zero() && !self.cue.is_attended() {
                let message = format!("{writers}\nStop them. If none of them writes, add --ignore-clients");
                return Err(Failure::new(Exit::No, message));
            }
            meanwhile(self)?;
            self.transfer.progress(&[])?;
            pause(ROUND_PERIOD);
            self.transfer.ignores_clients = self.cue.take_consent();
        }
        Ok(())
    }
}
