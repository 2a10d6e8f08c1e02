//! The cluster as Sentinel clients see it: one primary, and the other daemons (docs/reference/redis.md#sentinel-clients).
//!
//! Some behavior exists only because a client library needs it:
//!
//! | Library | What it does | What the daemon therefore does |
//! |---|---|---|
//! | node-redis 5 | Asks `SENTINEL MASTER` as soon as its connection breaks, and dials an unflagged address forever | That command pings the primary |
//! | node-redis, Lettuce | Take a Sentinel back only after an event | Sentinels that return are announced |
//! | StackExchange.Redis | Rebuilds its connections for a primary that it does not know. Two threads can do that at once, and both subscribe | `SENTINEL REPLICAS` lists all other daemons |
//! | StackExchange.Redis | Ignores a switch to a known address until a server changes its role | After a switch, each daemon sends a message on the library's configuration channel |
//! | StackExchange.Redis | Keeps a server that answers `PING`, and queues a `SUBSCRIBE` for it, which is sent when that server returns | `PING` fails on the remaining connections of a daemon that has withdrawn |
//! | Predis | Fails a read if a connected replica reports the role `master` | Those replicas are flagged `disconnected` |

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Display;

use bytes::Bytes;
use haystack_wire::ids::NodeId;

use super::topology::run_id;
use crate::commands::glob;
use crate::commands::pubsub::{Topic, TopicKind};
use crate::protocol::reply::Reply;

/// The port needs no user, so it keeps this many names, and subscriptions per connection, of at most this length.
pub(super) const NAMES_MAX: usize = 64;
pub(super) const NAME_BYTES_MAX: usize = 128;
const SWITCH_CHANNEL: &str = "+switch-master";

/// A daemon's port, as clients reach it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The daemon's node ID.
    pub node: NodeId,
    /// An IP address or a host name.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

/// The ports that Sentinel clients can reach, each with whether its daemon is up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Daemons {
    /// The Redis ports, including the primary's.
    pub servers: Vec<(Endpoint, bool)>,
    /// The Sentinel ports of the other daemons.
    pub sentinels: Vec<(Endpoint, bool)>,
}

#[derive(Debug, Default)]
pub(super) struct Sentinel {
    /// The latest primary, and whether it still is one.
    primary: Option<(Endpoint, bool)>,
    pub(super) daemons: Daemons,
}

/// The primary's names that clients have asked for, the latest first. Libraries ignore the events of other names.
#[derive(Debug, Default)]
pub(super) struct Names(VecDeque<String>);

/// The events that a connection wants.
#[derive(Debug, Default)]
pub(super) struct Listener {
    pub(super) topics: BTreeSet<Topic>,
    /// The name that it last asked for, which other clients cannot displace.
    pub(super) name: Option<String>,
    /// The daemon that was pinged for the held request, and whether it answered.
    pub(super) pinged: Option<(NodeId, bool)>,
    /// On a port that needs no user, the name and secret of the latest `AUTH`. Only `SENTINEL FAILOVER` checks them.
    pub(super) offered: Option<[Vec<u8>; 2]>,
}

/// A message for subscribers. Its text has the primary's name between two parts.
pub(super) struct Event {
    channel: &'static str,
    before: String,
    after: String,
}

/// Whether a primary may have this name. Events separate their fields by spaces.
pub fn is_primary_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && !name.chars().any(|it| it.is_whitespace() || it.is_control())
}

impl Names {
    pub(super) fn note(&mut self, name: &str) {
        self.0.retain(|known| known != name);
        self.0.push_front(name.to_owned());
        self.0.truncate(NAMES_MAX);
    }

    pub(super) fn with(&self, configured: &[String]) -> Vec<String> {
        configured.iter().chain(self.0.iter().filter(|name| !configured.contains(name))).cloned().collect()
    }
}

impl Event {
    pub(super) fn is_switch(&self) -> bool {
        self.channel == SWITCH_CHANNEL
    }
}

impl Endpoint {
    /// The address as events give it.
    fn address(&self) -> String {
        format!("{} {}", self.host, self.port)
    }

    fn has_address_of(&self, other: &Self) -> bool {
        self.host == other.host && self.port == other.port
    }

    /// Predis reads the first fields by position.
    fn record(&self, name: &str, flags: &str, rest: &[(&str, &dyn Display)]) -> Reply {
        let id = run_id(self.node);
        let first: [(&str, &dyn Display); 5] =
            [("name", &name), ("ip", &self.host), ("port", &self.port), ("runid", &id), ("flags", &flags)];
        let pair = |(field, value): &(&str, &dyn Display)| {
            (Reply::bulk((*field).to_owned()), Reply::bulk(value.to_string()))
        };
        Reply::Map(first.iter().chain(rest).map(pair).collect())
    }
}

impl Sentinel {
    pub(super) fn primary(&self) -> Option<&Endpoint> {
        self.primary.as_ref().filter(|(_, is_current)| *is_current).map(|(endpoint, _)| endpoint)
    }

    pub(super) fn is_choosing(&self) -> bool {
        self.primary().is_none()
    }

    /// Takes a new state of the cluster, and returns the events that lead to it.
    pub(super) fn update(&mut self, primary: Option<Endpoint>, daemons: Daemons) -> Vec<Event> {
        let old = std::mem::replace(&mut self.daemons, daemons);
        let from = self.primary.take().map(|(endpoint, _)| endpoint);
        self.primary = primary.map(|it| (it, true)).or_else(|| Some((from.clone()?, false)));
        let (Some(from), Some((to, _))) = (from, &self.primary) else { return Vec::new() };

        let mut events = Vec::new();
        if !from.has_address_of(to) {
            events.push(Event { channel: "+sdown", before: "master ".to_owned(), after: from.address() });
            let after = format!("{} {}", from.address(), to.address());
            events.push(Event { channel: SWITCH_CHANNEL, before: String::new(), after });
        }
        // node-redis and Lettuce drop a Sentinel that is down, and take it back only after an event.
        for (sentinel, is_up) in &self.daemons.sentinels {
            let was_up = old.sentinels.iter().find(|(it, _)| it.has_address_of(sentinel)).map(|(_, it)| it);
            let channel = match (was_up, is_up) {
                (None, true) => "+sentinel",
                (Some(true), false) => "+sdown",
                (Some(false), true) => "-sdown",
                _ => continue,
            };
            let before = format!("sentinel {} {} @ ", run_id(sentinel.node), sentinel.address());
            events.push(Event { channel, before, after: to.address() });
        }
        events
    }

    /// The Redis ports of all daemons but the latest primary.
    pub(super) fn replicas(&self) -> impl Iterator<Item = &(Endpoint, bool)> {
        let is_other = |it: &Endpoint| self.primary.as_ref().is_some_and(|(own, _)| !own.has_address_of(it));
        self.daemons.servers.iter().filter(move |(it, _)| is_other(it))
    }

    pub(super) fn primary_record(&self, name: &str, is_connected: bool) -> Option<Reply> {
        let others = self.daemons.sentinels.len();
        let rest: [(&str, &dyn Display); 4] = [
            ("role-reported", &"master"),
            ("num-slaves", &self.replicas().count()),
            ("num-other-sentinels", &others),
            ("quorum", &(others.div_ceil(2) + 1)),
        ];
        Some(self.primary()?.record(name, if is_connected { "master" } else { "master,disconnected" }, &rest))
    }

    /// Every Redis port reports the role `master`, and Predis fails its reads if a replica does that. Such libraries skip
    /// a replica that is `disconnected`. StackExchange.Redis still takes its address, which it must know before a failover.
    pub(super) fn replica_records(&self) -> Reply {
        let Some((primary, _)) = &self.primary else { return Reply::Array(Vec::new()) };
        let record = |(it, is_up): &(Endpoint, bool)| {
            let flags = if *is_up { "slave,disconnected" } else { "s_down,slave,disconnected" };
            let link = if *is_up { "ok" } else { "err" };
            let rest: [(&str, &dyn Display); 4] = [
                ("role-reported", &"master"),
                ("master-link-status", &link),
                ("master-host", &primary.host),
                ("master-port", &primary.port),
            ];
            it.record(&format!("{}:{}", it.host, it.port), flags, &rest)
        };
        Reply::Array(self.replicas().map(record).collect())
    }

    pub(super) fn other_records(&self) -> Reply {
        let record = |(it, is_up): &(Endpoint, bool)| {
            it.record(&run_id(it.node), if *is_up { "sentinel" } else { "s_down,sentinel,disconnected" }, &[])
        };
        Reply::Array(self.daemons.sentinels.iter().map(record).collect())
    }
}

impl Listener {
    /// The messages that announce an event. It is sent once per name, however many subscriptions match it.
    pub(super) fn messages(&self, Event { channel, before, after }: &Event, names: &[String]) -> Vec<Reply> {
        let Some(head) = self.topics.iter().find_map(|Topic { kind, name }| match kind {
            TopicKind::Pattern if glob::matches(name, channel.as_bytes()) => {
                Some(vec![Bytes::from("pmessage"), name.clone()])
            }
            TopicKind::Channel if name == *channel => Some(vec!["message".into()]),
            _ => None,
        }) else {
            return Vec::new();
        };
        let message = |name: &String| {
            let text = format!("{before}{name} {after}");
            Reply::strings(head.iter().cloned().chain([Bytes::from(*channel), text.into()]))
        };
        names.iter().chain(self.name.iter().filter(|own| !names.contains(own))).map(message).collect()
    }
}
