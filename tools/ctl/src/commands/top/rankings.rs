//! Merges the nodes' answers into the rankings of the cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use haystack_wire::message::inspection::{Activity, ClientRate, KeyName, KeySize, SlowCommand};

use super::gather::Gathered;

/// A key's uses per minute. The two figures overlap, and neither includes the other: commands share requests, and
/// requests also come from native clients and for the keys that scripts do not declare.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Heat {
    pub(super) commands: u64,
    pub(super) requests: u64,
}

/// The slowest of the logged commands that have the same name and first argument.
#[derive(Debug)]
pub(super) struct Slow<'a> {
    pub(super) node: &'a str,
    pub(super) entry: &'a SlowCommand,
    pub(super) count: usize,
}

#[derive(Debug)]
pub(super) struct Rankings<'a> {
    pub(super) hottest: Vec<(&'a KeyName, Heat)>,
    pub(super) largest: &'a [KeySize],
    pub(super) slowest: Vec<Slow<'a>>,
    /// Each client with the nodes that it uses. `None` without the right to administer.
    pub(super) busiest: Option<Vec<(ClientRate, BTreeSet<&'a str>)>>,
}

fn first<T>(items: impl IntoIterator<Item = T>, limit: usize, score: impl Fn(&T) -> u64) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    items.sort_by_key(|item| Reverse(score(item)));
    items.truncate(limit);
    items
}

fn hottest(gathered: &Gathered) -> BTreeMap<&KeyName, Heat> {
    let mut heat = BTreeMap::<_, Heat>::new();
    for it in gathered.commands.iter().flat_map(|(_, activity)| &activity.keys) {
        heat.entry(&it.key).or_default().commands += it.per_minute;
    }
    for it in gathered.requests.iter().flat_map(|(_, activity)| &activity.keys) {
        heat.entry(&it.key).or_default().requests += it.per_minute;
    }
    heat
}

fn slowest(ports: &[(String, Activity)]) -> impl Iterator<Item = Slow<'_>> {
    let mut alike = BTreeMap::new();
    for (node, entry) in ports.iter().flat_map(|(node, it)| it.slow.iter().map(move |entry| (node, entry))) {
        let shape = (entry.words.first().map(|name| name.to_ascii_lowercase()), entry.words.get(1));
        let slow = alike.entry(shape).or_insert(Slow { node, entry, count: 0 });
        slow.count += 1;
        if entry.micros > slow.entry.micros {
            slow.node = node;
            slow.entry = entry;
        }
    }
    alike.into_values()
}

fn busiest(gathered: &Gathered) -> Option<Vec<(ClientRate, BTreeSet<&str>)>> {
    // A Redis port's requests are those of its clients, which are listed themselves.
    let gateways: BTreeSet<_> = gathered.commands.iter().flat_map(|(_, it)| &it.gateways).collect();
    let mut clients = BTreeMap::new();
    for (node, activity) in gathered.commands.iter().chain(&gathered.requests) {
        for it in
            activity.clients.as_ref()?.iter().filter(|it| it.native.is_none_or(|id| !gateways.contains(&id)))
        {
            let (sum, nodes) = clients
                .entry((it.native, it.addr.ip(), &it.user, &it.name))
                .or_insert_with(|| (ClientRate { per_minute: 0, ..it.clone() }, BTreeSet::new()));
            sum.per_minute += it.per_minute;
            if sum.addr != it.addr {
                sum.addr.set_port(0);
            }
            nodes.insert(node.as_str());
        }
    }
    Some(clients.into_values().collect())
}

pub(super) fn rank(gathered: &Gathered, limit: usize) -> Rankings<'_> {
    Rankings {
        hottest: first(hottest(gathered), limit, |(_, heat)| heat.commands.max(heat.requests)),
        largest: &gathered.sizes[..gathered.sizes.len().min(limit)],
        slowest: first(slowest(&gathered.commands), limit, |slow| slow.entry.micros),
        busiest: busiest(gathered).map(|clients| first(clients, limit, |(client, _)| client.per_minute)),
    }
}
