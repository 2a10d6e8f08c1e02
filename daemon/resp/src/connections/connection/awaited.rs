//! What a connection's command can wait for.

use bytes::Bytes;
use haystack_commands::locked::Locked;
use haystack_commands::protocol::Reply;
use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::inspection::RedisCommand;

use crate::connections::admin::Announcement;
use crate::connections::blocking::Blocked;
use crate::connections::changes::Call;
use crate::connections::clients::Effects;
use crate::connections::functions::Found;
use crate::connections::pipeline::Request;
use crate::connections::work::{Form, Needy, Work};
use crate::execution::backend::Failure;
use crate::execution::scan::{Status, Walk};
use crate::execution::task::Task;

/// A running walk.
#[derive(Debug)]
pub(crate) struct Walking {
    pub(crate) task: Task<(Box<Walk>, Result<(), Failure>)>,
    pub(crate) status: Locked<Status>,
    pub(crate) writes: bool,
    /// Whether the walk leaves the partitions of other primaries to those, and whether it may cover some after all.
    pub(crate) is_partial: bool,
    pub(crate) may_overlap: bool,
}

/// A running read of function libraries.
#[derive(Debug)]
pub(crate) struct Lookup {
    pub(crate) task: Task<Result<Found, Failure>>,
    /// Whether the command goes on without the libraries if they are slow to arrive.
    pub(crate) is_optional: bool,
    pub(crate) needy: Needy,
}

/// A reply or a transaction that must not overtake its effects on other connections.
#[derive(Debug)]
pub(crate) struct Unconfirmed {
    pub(crate) work: Work,
    /// Each with the index of the step that holds its command's reply.
    pub(crate) effects: Vec<(usize, Effects)>,
    pub(crate) until: Instant,
}

#[derive(Debug)]
pub(crate) enum Awaited {
    Unit(Form),
    Blocked(Box<Blocked>),
    Changes(Box<Call>),
    Walk(Box<Walking>),
    /// The command is this task, which returns its reply.
    Task(Task<Result<Reply, Failure>>),
    Map(Request),
    Libraries(Box<Lookup>),
    /// The request waits for pub/sub, and is then dispatched again.
    Gate(Request),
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
    pub(crate) fn is_work(&self) -> bool {
        matches!(self, Self::Libraries(lookup) if matches!(lookup.needy, Needy::Unit(..)))
            || matches!(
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
