//! What a command asks of the store.

use bytes::Bytes;
use haystack_commands::blocking::Blocking;
use haystack_commands::event_classes::EventClasses;
use haystack_commands::protocol::Reply;

use super::functions::{Change, Layers, Load, Purpose};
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
    /// Reads function libraries.
    Libraries(Box<(Layers, Purpose, Needy)>),
    /// Changes function libraries.
    Change(Box<Change>, Box<Layers>),
}

/// What continues after a read of function libraries.
#[derive(Debug)]
pub(super) enum Needy {
    /// A request, which is dispatched again.
    Request(Request),
    Unit(Box<Unit>, Form),
}

impl Needy {
    pub(super) fn into_form(self) -> Form {
        match self {
            Self::Request(request) => Form::Lookup(request, Vec::new()),
            Self::Unit(_, form) => form,
        }
    }
}

/// The purpose of a unit, which determines how its replies are handled.
#[derive(Debug)]
pub(super) enum Form {
    Single,
    /// This many steps from the front of the run.
    Run(usize),
    Exec(Loads),
    Watch,
    /// Fetches the scripts with these keys, or the function libraries, that the request needs.
    Lookup(Request, Vec<Bytes>),
    /// `SCRIPT LOAD` outside a transaction.
    Load(Loads),
    /// Examines the source of a `FUNCTION LOAD`.
    Library(Box<Load>, Box<Layers>),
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
            Self::Libraries(read) => read.2.into_form(),
            _ => Form::Single,
        }
    }
}
