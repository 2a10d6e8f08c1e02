//! What a command asks of the store.

use haystack_commands::blocking::Blocking;
use haystack_commands::event_classes::EventClasses;
use haystack_commands::protocol::Reply;

use super::functions::{Change, Load};
use super::pipeline::Request;
use super::scripts::Loads;
use crate::execution::backend::UncertainWrite;
use crate::execution::scan::Walk;
use crate::execution::unit::Unit;

/// Stands for the stream offset of commands that were not refused for their place in the input.
pub(super) const ADMITTED: u64 = u64::MAX;

#[derive(Debug)]
pub(super) enum Work {
    Reply(Reply),
    Unit(Unit, Form),
    Walk(Box<Walk>),
    Blocking(Box<Blocking>),
    Resolve(UncertainWrite),
    /// The request needs the partition map.
    Map(Request),
    /// The request needs the user's function libraries.
    Libraries(Request),
    /// Changes the function libraries of the owner with this name.
    Change(Box<Change>, String),
}

/// The purpose of a unit, which determines how its replies are handled.
#[derive(Debug)]
pub(super) enum Form {
    Single,
    /// This many steps from the front of the run.
    Run(usize),
    Exec(Loads),
    Watch,
    /// Fetches the sources of the scripts that the request needs.
    Lookup(Request),
    /// `SCRIPT LOAD` outside a transaction.
    Load(Loads),
    /// Examines the source of a `FUNCTION LOAD` for the owner with this name.
    Library(Box<Load>, String),
    /// Stores a new value of `notify-keyspace-events`.
    EventClasses(EventClasses),
}

impl Work {
    pub(super) fn may_write(&self) -> bool {
        match self {
            Self::Unit(unit, Form::Run(_)) => unit.writes(),
            // The commands of a large request are not parsed yet.
            Self::Unit(unit, _) => unit.bulk().is_some() || unit.writes(),
            Self::Walk(walk) => walk.writes(),
            Self::Change(..) => true,
            Self::Reply(_) | Self::Blocking(_) | Self::Resolve(_) | Self::Map(_) | Self::Libraries(_) => {
                false
            }
        }
    }

    pub(super) fn into_form(self) -> Form {
        match self {
            Self::Unit(_, form) => form,
            Self::Libraries(request) => Form::Lookup(request),
            _ => Form::Single,
        }
    }
}
