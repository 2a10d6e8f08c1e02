//! Checks that a command can work with the cluster's feature level.
//!
//! Commands rely on every feature up to [`Level::OLDEST`]. Only those that an operator needs to get a cluster there, or to
//! save its data first, also run below it.

use std::sync::{Arc, OnceLock};

use haystack_client::Status;
use haystack_status::Levels;
use haystack_wire::level::Level;
use haystack_wire::message::directory::Standing;

use crate::failure::{Exit, Failure};

/// What a command needs of the cluster. Its clones share the result of the check.
#[derive(Clone, Debug, Default)]
pub struct Requirement {
    is_waived: bool,
    accepts_any_level: bool,
    /// The cluster's level, once a member has passed the check.
    level: Arc<OnceLock<Level>>,
}

impl Requirement {
    /// That of a command which also works below [`Level::OLDEST`].
    pub fn any_level() -> Self {
        Self { accepts_any_level: true, ..Self::default() }
    }

    /// That of a request which every daemon that links understands. The check would make it wait for the daemon's peers.
    pub fn none() -> Self {
        Self { is_waived: true, ..Self::any_level() }
    }

    /// Whether a command must ask for a status before it begins.
    pub(crate) fn needs_check(&self) -> bool {
        !self.is_waived && self.level().is_none()
    }

    /// The cluster's feature level, if a check has found it.
    pub fn level(&self) -> Option<Level> {
        self.level.get().copied()
    }

    /// Checks the feature level that a daemon reports.
    ///
    /// # Errors
    /// If it is too low for the command.
    pub fn check(&self, status: &Status) -> Result<(), Failure> {
        // A daemon without a map does not know the level.
        if status.standing != Standing::Member || status.groups.is_empty() {
            return Ok(());
        }
        let level = Levels::current(status);
        if !self.accepts_any_level && !level.is_served() {
            return Err(refused(&format!(
                "this command needs feature level {}, and the cluster is at {level}: run `haystackctl upgrade finalize`",
                Level::OLDEST
            )));
        }
        self.level.get_or_init(|| level);
        Ok(())
    }
}

fn refused(reason: &str) -> Failure {
    Failure::new(Exit::Refused, format!("refused: {reason}"))
}
