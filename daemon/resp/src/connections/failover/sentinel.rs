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
use haystack_commands::glob;
use haystack_commands::locked::Locked;
use haystack_commands::protocol::{OK, Protocol, Reply, echoed, lowercase, unknown_subcommand, wrong_arity};
use haystack_commands::pubsub::{Topic, TopicKind};
use haystack_wire::ids::{Boot, NodeId};
use haystack_wire::message::gateways::Failover;
use haystack_wire::sorted::SortedMap;

use crate::connections::cluster::run_id;
use crate::connections::config::REDIS_VERSION;
use crate::connections::pubsub::push;
use crate::execution::survey::Total;

/// The port needs no user, so it keeps this many names, and subscriptions per connection, of at most this length.
const NAMES_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 128;
const SWITCH_CHANNEL: &str = "+switch-master";
const SUBCOMMANDS: &str = "MASTERS and MYID, and with a name CKQUORUM, FAILOVER, GET-MASTER-ADDR-BY-NAME, MASTER, REPLICAS and SENTINELS";
const IN_PROGRESS: &str = "INPROG Failover already in progress";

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
    /// The boot number of each daemon, including this one.
    pub boots: SortedMap<NodeId, Boot>,
}

#[derive(Debug, Default)]
pub(crate) struct Sentinel {
    /// The latest primary, and whether it still is one.
    primary: Option<(Endpoint, bool)>,
    daemons: Daemons,
    /// The configured names of the primary.
    names: Vec<String>,
    asked: Locked<Names>,
}

/// The primary's names that clients have asked for, the latest first. Libraries ignore the events of other names.
#[derive(Debug, Default)]
pub(crate) struct Names(VecDeque<String>);

/// The events that a connection wants.
#[derive(Debug, Default)]
pub(crate) struct Listener {
    topics: BTreeSet<Topic>,
    /// The name that it last asked for, which other clients cannot displace.
    name: Option<String>,
    /// The daemon that was pinged for the held request, and whether it answered.
    pinged: Option<(NodeId, bool)>,
}

/// A message for subscribers. Its text has the primary's name between two parts.
pub(crate) struct Event {
    channel: &'static str,
    before: String,
    after: String,
}

/// What a request must wait for.
pub(crate) enum Wait {
    Login,
    Choice,
    Ping(NodeId),
    /// The answer of this primary, which becomes the reply.
    Failover(NodeId),
}

/// The reply to `SENTINEL FAILOVER`, from the primary's answer.
pub(crate) fn failover_reply(total: Option<&Total>) -> Reply {
    match total.filter(|it| it.silent == 0).map(|it| it.count) {
        Some(count) if count == Failover::Started as u64 => OK,
        Some(count) if count == Failover::InProgress as u64 => Reply::error(IN_PROGRESS),
        Some(count) if count == Failover::NoSuccessor as u64 => Reply::error(
            "NOGOODSLAVE No suitable replica to promote: no other daemon is healthy and serves Redis clients",
        ),
        _ => Reply::error(
            "ERR the primary has not answered, so it may or may not resign; ask for its address again",
        ),
    }
}

/// Whether a primary may have this name. Events separate their fields by spaces.
pub fn is_primary_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && !name.chars().any(|it| it.is_whitespace() || it.is_control())
}

impl Names {
    fn note(&mut self, name: &str) {
        self.0.retain(|known| known != name);
        self.0.push_front(name.to_owned());
        self.0.truncate(NAMES_MAX);
    }
}

impl Event {
    pub(crate) fn is_switch(&self) -> bool {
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
    fn record(&self, name: &str, id: &str, flags: &str, rest: &[(&str, &dyn Display)]) -> Reply {
        let first: [(&str, &dyn Display); 5] =
            [("name", &name), ("ip", &self.host), ("port", &self.port), ("runid", &id), ("flags", &flags)];
        let pair = |(field, value): &(&str, &dyn Display)| {
            (Reply::bulk((*field).to_owned()), Reply::bulk(value.to_string()))
        };
        Reply::Map(first.iter().chain(rest).map(pair).collect())
    }
}

impl Sentinel {
    /// The `run_id` of a daemon's Redis port. As in Redis, it changes with each restart, unlike the ID of a durable node.
    pub(crate) fn server_run_id(&self, node: NodeId) -> String {
        let boot = self.daemons.boots.get(&node).map_or(0, |boot| boot.0 as u32);
        format!("{:.32}{boot:08x}", run_id(node))
    }

    pub(crate) fn new(names: Vec<String>, asked: Locked<Names>) -> Self {
        Self { names, asked, ..Self::default() }
    }

    /// The names under which events are announced.
    pub(crate) fn all_names(&self) -> Vec<String> {
        let asked = self.asked.read();
        self.names.iter().chain(asked.0.iter().filter(|it| !self.names.contains(it))).cloned().collect()
    }

    fn primary(&self) -> Option<&Endpoint> {
        self.primary.as_ref().filter(|(_, is_current)| *is_current).map(|(endpoint, _)| endpoint)
    }

    pub(crate) fn is_choosing(&self) -> bool {
        self.primary().is_none()
    }

    /// Takes a new state of the cluster, and returns the events that lead to it.
    pub(crate) fn update(&mut self, primary: Option<Endpoint>, daemons: Daemons) -> Vec<Event> {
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
    fn replicas(&self) -> impl Iterator<Item = &(Endpoint, bool)> {
        let is_other = |it: &Endpoint| self.primary.as_ref().is_some_and(|(own, _)| !own.has_address_of(it));
        self.daemons.servers.iter().filter(move |(it, _)| is_other(it))
    }

    fn primary_record(&self, name: &str, is_connected: bool) -> Option<Reply> {
        let others = self.daemons.sentinels.len();
        let rest: [(&str, &dyn Display); 4] = [
            ("role-reported", &"master"),
            ("num-slaves", &self.replicas().count()),
            ("num-other-sentinels", &others),
            ("quorum", &(others.div_ceil(2) + 1)),
        ];
        let primary = self.primary()?;
        Some(primary.record(
            name,
            &self.server_run_id(primary.node),
            if is_connected { "master" } else { "master,disconnected" },
            &rest,
        ))
    }

    /// Every Redis port reports the role `master`, and Predis fails its reads if a replica does that. Such libraries skip
    /// a replica that is `disconnected`. StackExchange.Redis still takes its address, which it must know before a failover.
    fn replica_records(&self) -> Reply {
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
            it.record(&format!("{}:{}", it.host, it.port), &self.server_run_id(it.node), flags, &rest)
        };
        Reply::Array(self.replicas().map(record).collect())
    }

    fn other_records(&self) -> Reply {
        let record = |(it, is_up): &(Endpoint, bool)| {
            let id = run_id(it.node);
            it.record(&id, &id, if *is_up { "sentinel" } else { "s_down,sentinel,disconnected" }, &[])
        };
        Reply::Array(self.daemons.sentinels.iter().map(record).collect())
    }

    /// Answers `SENTINEL`. The caller has checked the client's rights.
    pub(crate) fn inquire(
        &self,
        listener: &mut Listener,
        me: Option<NodeId>,
        words: &[Bytes],
    ) -> Result<Reply, Wait> {
        let [_, subcommand, arguments @ ..] = words else { return Ok(wrong_arity("sentinel")) };
        let name = arguments.first().map(|name| String::from_utf8_lossy(name));
        let name = name.as_deref().unwrap_or_default();
        let pinged = listener.pinged.take();
        let mut asked = || self.asked.write().note(listener.name.insert(name.to_owned()));
        Ok(match (&*lowercase(subcommand), arguments) {
            (b"masters" | b"primaries", []) => {
                let records = self.names.iter().map(|name| self.primary_record(name, true));
                Reply::Array(records.collect::<Option<_>>().ok_or(Wait::Choice)?)
            }
            (b"myid", []) => me.map_or(Reply::Nil, |node| Reply::bulk(run_id(node))),
            (_, [_]) if !is_primary_name(name) => Reply::error(format!(
                "ERR No such master with that name: use 1 to {NAME_BYTES_MAX} bytes without spaces"
            )),
            (b"get-master-addr-by-name" | b"get-primary-addr-by-name", [_]) => {
                asked();
                let primary = self.primary().ok_or(Wait::Choice)?;
                Reply::strings([primary.host.clone().into(), primary.port.to_string().into()])
            }
            (b"master" | b"primary", [_]) => {
                asked();
                self.confirmed_record(me, pinged, name)?
            }
            (b"sentinels", [_]) => self.other_records(),
            (b"replicas" | b"slaves", [_]) => self.replica_records(),
            (b"ckquorum", [_]) => {
                let usable = 1 + self.daemons.sentinels.iter().filter(|(_, is_up)| *is_up).count();
                Reply::Status(format!("OK {usable} usable Sentinels").into())
            }
            (b"failover", [_]) => match self.primary() {
                Some(primary) => return Err(Wait::Failover(primary.node)),
                None => Reply::error(IN_PROGRESS),
            },
            (b"help", []) => Reply::strings([Bytes::from(SUBCOMMANDS)]),
            (
                name @ (b"ckquorum"
                | b"failover"
                | b"get-master-addr-by-name"
                | b"master"
                | b"replicas"
                | b"sentinels"
                | b"slaves"),
                _,
            ) => wrong_arity(&format!("sentinel|{}", echoed(name))),
            _ => unknown_subcommand(words, SUBCOMMANDS),
        })
    }

    /// The reply to `SENTINEL MASTER`.
    ///
    /// node-redis asks this as soon as it loses the primary, long before the nodes suspect it, and then dials the answer
    /// forever. A Sentinel would have lost its own connection by then, so this one checks that the primary still answers.
    fn confirmed_record(
        &self,
        me: Option<NodeId>,
        pinged: Option<(NodeId, bool)>,
        name: &str,
    ) -> Result<Reply, Wait> {
        let primary = self.primary().ok_or(Wait::Choice)?.node;
        let is_connected = match pinged {
            _ if me == Some(primary) => true,
            Some((node, has_answered)) if node == primary => has_answered,
            _ => return Err(Wait::Ping(primary)),
        };
        self.primary_record(name, is_connected).ok_or(Wait::Choice)
    }

    pub(crate) fn info(&self, me: Option<NodeId>) -> Reply {
        let id = me.map(|node| format!("run_id:{}\r\n", run_id(node))).unwrap_or_default();
        let names = &self.names;
        let sentinels = self.daemons.sentinels.len() + 1;
        let replicas = self.replicas().count();
        let mut text = format!(
            "# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:sentinel\r\n{id}\r\n# Sentinel\r\nsentinel_masters:{}\r\n",
            names.len()
        );
        let state =
            self.primary().map_or("sdown".to_owned(), |it| format!("ok,address={}:{}", it.host, it.port));
        for (at, name) in names.iter().enumerate() {
            text +=
                &format!("master{at}:name={name},status={state},slaves={replicas},sentinels={sentinels}\r\n");
        }
        Reply::Text(text)
    }

    pub(crate) fn role(&self) -> Reply {
        let names = Reply::strings(self.names.iter().cloned().map(Bytes::from));
        Reply::Array(vec![Reply::bulk("sentinel"), names])
    }
}

impl Listener {
    /// The messages that announce an event. It is sent once per name, however many subscriptions match it.
    fn messages(&self, Event { channel, before, after }: &Event, names: &[String]) -> Vec<Reply> {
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

    pub(crate) fn listen(
        &mut self,
        protocol: Protocol,
        verb: &'static str,
        kind: TopicKind,
        is_wanted: bool,
        names: &[Bytes],
    ) -> Result<Reply, Reply> {
        let topics = &mut self.topics;
        if is_wanted
            && (topics.len() + names.len() > NAMES_MAX || names.iter().any(|it| it.len() > NAME_BYTES_MAX))
        {
            return Err(Reply::error(format!(
                "ERR the Sentinel port allows {NAMES_MAX} subscriptions of {NAME_BYTES_MAX} bytes each"
            )));
        }
        let mut changed: Vec<Topic> = names.iter().map(|name| Topic::new(kind, name)).collect();
        changed.extend(topics.iter().filter(|topic| names.is_empty() && topic.kind == kind).cloned());
        let mut out = Vec::new();
        let mut confirm = |name, count: usize| {
            push(&mut out, protocol, &Reply::Array(vec![Reply::bulk(verb), name, Reply::count(count)]))
        };
        if changed.is_empty() {
            confirm(Reply::Nil, topics.len());
        }
        for topic in changed {
            topics.remove(&topic);
            topics.extend(is_wanted.then(|| topic.clone()));
            confirm(Reply::Bulk(topic.name), topics.len());
        }
        Ok(Reply::Encoded(out.into()))
    }

    /// Appends the messages for the events to which the client has subscribed.
    pub(crate) fn announce(&self, events: &[Event], names: &[String], protocol: Protocol, out: &mut Vec<u8>) {
        for message in events.iter().flat_map(|event| self.messages(event, names)) {
            push(out, protocol, &message);
        }
    }

    /// Notes the outcome of a ping for the held request.
    pub(crate) fn handle_ping(&mut self, sentinel: &Sentinel, node: NodeId, has_answered: bool) {
        // The outcome would be stale by the time that a primary is chosen.
        self.pinged = (!sentinel.is_choosing()).then_some((node, has_answered));
    }

    pub(crate) fn is_listening(&self) -> bool {
        !self.topics.is_empty()
    }
}
