//! The cluster as Sentinel clients see it: one primary without replicas (docs/reference/redis.md#sentinel-clients).

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use haystack_wire::ids::NodeId;

use super::topology::run_id;
use crate::commands::glob;
use crate::commands::pubsub::{Topic, TopicKind};
use crate::protocol::reply::Reply;

/// The port needs no user, so it keeps this many names, and subscriptions per connection, of at most this length.
pub(super) const NAMES_MAX: usize = 64;
pub(super) const NAME_BYTES_MAX: usize = 128;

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

#[derive(Debug, Default)]
pub(super) struct Sentinel {
    /// The latest primary, and whether it still is one.
    primary: Option<(Endpoint, bool)>,
    /// The Sentinel ports of the other daemons, each with whether its daemon is up.
    pub(super) others: Vec<(Endpoint, bool)>,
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
}

/// A change of the primary's address.
pub(super) struct Switch {
    from: String,
    to: String,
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

impl Endpoint {
    /// Predis reads the first fields by position.
    fn record(&self, name: &str, flags: &str, rest: &[(&str, usize)]) -> Reply {
        let (port, id) = (self.port.to_string(), run_id(self.node));
        let first = [("name", name), ("ip", &self.host), ("port", &port), ("runid", &id), ("flags", flags)];
        let rest = rest.iter().map(|(field, number)| (*field, number.to_string()));
        let fields = first.into_iter().map(|(field, text)| (field, text.to_owned())).chain(rest);
        Reply::Map(fields.map(|(field, text)| (Reply::bulk(field.to_owned()), Reply::bulk(text))).collect())
    }
}

impl Sentinel {
    pub(super) fn primary(&self) -> Option<&Endpoint> {
        self.primary.as_ref().filter(|(_, is_current)| *is_current).map(|(endpoint, _)| endpoint)
    }

    pub(super) fn is_choosing(&self) -> bool {
        self.primary().is_none()
    }

    pub(super) fn set_primary(&mut self, primary: Option<Endpoint>) -> Option<Switch> {
        self.primary.iter_mut().for_each(|(_, is_current)| *is_current = false);
        let address = |it: &Endpoint| format!("{} {}", it.host, it.port);
        let to = address(primary.as_ref()?);
        let from = address(&self.primary.replace((primary?, true))?.0);
        (from != to).then_some(Switch { from, to })
    }

    pub(super) fn primary_record(&self, name: &str) -> Option<Reply> {
        let others = self.others.len();
        let counts = [("num-slaves", 0), ("num-other-sentinels", others), ("quorum", others.div_ceil(2) + 1)];
        Some(self.primary()?.record(name, "master", &counts))
    }

    pub(super) fn other_records(&self) -> Reply {
        let record = |(it, is_up): &(Endpoint, bool)| {
            it.record(&run_id(it.node), if *is_up { "sentinel" } else { "s_down,sentinel,disconnected" }, &[])
        };
        Reply::Array(self.others.iter().map(record).collect())
    }
}

impl Listener {
    /// The messages that announce a switch. Each event is sent once, however many subscriptions match it.
    pub(super) fn messages(&self, Switch { from, to }: &Switch, names: &[String]) -> Vec<Reply> {
        let mut messages = Vec::new();
        for channel in ["+sdown", "+switch-master"] {
            let Some(head) = self.topics.iter().find_map(|Topic { kind, name }| match kind {
                TopicKind::Pattern if glob::matches(name, channel.as_bytes()) => {
                    Some(vec![Bytes::from("pmessage"), name.clone()])
                }
                TopicKind::Channel if name == channel => Some(vec!["message".into()]),
                _ => None,
            }) else {
                continue;
            };
            for name in names.iter().chain(self.name.iter().filter(|own| !names.contains(own))) {
                let text = if channel == "+sdown" {
                    format!("master {name} {from}")
                } else {
                    format!("{name} {from} {to}")
                };
                messages.push(Reply::strings(head.iter().cloned().chain([channel.into(), text.into()])));
            }
        }
        messages
    }
}
