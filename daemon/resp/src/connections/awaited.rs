//! What a connection's command can wait for.

use bytes::Bytes;
use haystack_wire::ids::NodeId;
use haystack_wire::message::inspection::RedisCommand;
use haystack_wire::message::shared::Change;

use super::blocked::Blocked;
use super::loads::Loads;
use crate::commands::event_classes::EventClasses;
use crate::execution::backend::UncertainWrite;
use crate::execution::scan::Walk;
use crate::execution::unit::Unit;
use crate::protocol::parser::{Parsed, ProtocolError};
use crate::protocol::reply::Reply;

/// A request that was taken from the input.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) parsed: Result<Parsed, ProtocolError>,
    /// The request's byte offset in the input stream.
    pub(super) position: u64,
    /// Whether the request is being dispatched again after waiting for the partition map or a script's source.
    pub(super) is_resumed: bool,
}

#[derive(Debug)]
pub(super) enum Work {
    Reply(Reply),
    Unit(Unit, Form),
    Walk(Box<Walk>),
    Resolve(UncertainWrite),
    /// The request needs the partition map.
    Map(Request),
}

/// The purpose of a unit, which determines how its replies are handled.
#[derive(Debug)]
pub(super) enum Form {
    Single,
    /// This many commands from the front of the pipeline.
    Run(usize),
    Exec(Loads),
    Watch,
    /// Fetches the sources of the scripts that the request needs.
    Lookup(Request),
    /// `SCRIPT LOAD` outside a transaction.
    Load(Loads),
    /// Stores a new value of `notify-keyspace-events`.
    EventClasses(EventClasses),
}

#[derive(Debug)]
pub(super) enum Awaited {
    Unit(Form),
    Blocked(Box<Blocked>),
    Walk(Box<Walk>),
    Resolve,
    Map(Request),
    /// The request waits for pub/sub, and is then dispatched again.
    Gate(Request),
    /// The request needs the cluster's feature level.
    Level(Request),
    /// `INFO`, with these sections, waits for the keys to be counted.
    Census(Vec<Bytes>),
    /// `CLIENT TRACKING` waits for the partitions to take its prefixes.
    Prefixes,
    /// The work waits until the leaders track the keys that it writes.
    Trackers(Box<Work>),
    /// The work waits for further input, which tells whether its pipeline is a resend.
    Input(Box<Work>),
    /// The command waits for the results of the other daemons.
    Survey(Box<RedisCommand>),
    /// `CONFIG SET` waits for the coordinator to make this change, or for the time to submit it again.
    Change(Box<Change>),
    /// The held request for the Sentinel primary waits for an answer from that daemon.
    Ping(NodeId),
    /// `SENTINEL FAILOVER` waits for the primary's answer.
    Failover,
    /// The uncertain write with this ID is being resolved, so that it cannot apply after this work.
    Fence(u64, Box<Work>),
}

impl Awaited {
    /// Whether a unit is running, or about to.
    pub(super) const fn is_work(&self) -> bool {
        matches!(self, Self::Unit(_) | Self::Fence(..) | Self::Trackers(_) | Self::Input(_))
    }
}

impl Work {
    pub(super) fn may_write(&self) -> bool {
        match self {
            Self::Unit(unit, Form::Run(_)) => unit.writes(),
            // The commands of a large request are not parsed yet.
            Self::Unit(unit, _) => unit.bulk().is_some() || unit.writes(),
            Self::Walk(walk) => walk.writes(),
            Self::Reply(_) | Self::Resolve(_) | Self::Map(_) => false,
        }
    }

    pub(super) fn into_form(self) -> Form {
        if let Self::Unit(_, form) = self { form } else { Form::Single }
    }
}
