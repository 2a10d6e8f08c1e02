//! What a connection's command can wait for.

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::inspection::RedisCommand;

use super::announcements::Announcement;
use super::blocked::Blocked;
use super::effects::Effects;
use super::loads::Loads;
use crate::commands::blocking::Blocking;
use crate::commands::event_classes::EventClasses;
use crate::execution::backend::{Failure, UncertainWrite};
use crate::execution::scan::{Status, Walk};
use crate::execution::task::Task;
use crate::execution::unit::Unit;
use crate::locked::Locked;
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

impl Request {
    pub(super) const fn resumed(words: Vec<Bytes>, position: u64) -> Self {
        Self { parsed: Ok(Parsed::Request(words)), position, is_resumed: true }
    }
}

/// A running walk.
#[derive(Debug)]
pub(super) struct Walking {
    pub(super) task: Task<(Box<Walk>, Result<(), Failure>)>,
    pub(super) status: Locked<Status>,
    pub(super) writes: bool,
    /// Whether the walk leaves the partitions of other primaries to those, and whether it may cover some after all.
    pub(super) is_partial: bool,
    pub(super) may_overlap: bool,
}

#[derive(Debug)]
pub(super) enum Work {
    Reply(Reply),
    Unit(Unit, Form),
    Walk(Box<Walk>),
    Blocking(Box<Blocking>),
    Resolve(UncertainWrite),
    /// The request needs the partition map.
    Map(Request),
}

/// A reply or a transaction that must not overtake its effects on other connections.
#[derive(Debug)]
pub(super) struct Unconfirmed {
    pub(super) work: Work,
    /// Each with the index of the step that holds its command's reply.
    pub(super) effects: Vec<(usize, Effects)>,
    pub(super) until: Instant,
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
    Walk(Box<Walking>),
    /// The command is this task, which returns its reply.
    Task(Task<Result<Reply, Failure>>),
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
    /// The work begins once the connection has moved to another thread.
    Move(Box<Work>),
    /// The command waits for the results of the other daemons.
    Survey(Box<RedisCommand>),
    /// The command waits until the other daemons have applied its announcement.
    Announcement {
        announcement: Announcement,
        is_news: bool,
    },
    Effects(Box<Unconfirmed>),
    /// The held request for the Sentinel primary waits for an answer from that daemon.
    Ping(NodeId),
    /// `SENTINEL FAILOVER` waits for the primary's answer.
    Failover,
    /// The uncertain write with this ID is being resolved, so that it cannot apply after this work.
    Fence(u64, Box<Work>),
    /// The same before the kill of the connection is confirmed.
    LastFence(u64),
}

impl Awaited {
    /// Whether a unit is running, or about to.
    pub(super) const fn is_work(&self) -> bool {
        matches!(
            self,
            Self::Unit(_)
                | Self::Fence(..)
                | Self::Trackers(_)
                | Self::Input(_)
                | Self::Move(_)
                | Self::Effects(_)
        )
    }
}

impl Work {
    pub(super) fn may_write(&self) -> bool {
        match self {
            Self::Unit(unit, Form::Run(_)) => unit.writes(),
            // The commands of a large request are not parsed yet.
            Self::Unit(unit, _) => unit.bulk().is_some() || unit.writes(),
            Self::Walk(walk) => walk.writes(),
            Self::Reply(_) | Self::Blocking(_) | Self::Resolve(_) | Self::Map(_) => false,
        }
    }

    pub(super) fn into_form(self) -> Form {
        if let Self::Unit(_, form) = self { form } else { Form::Single }
    }
}
