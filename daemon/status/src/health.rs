//! Derives the cluster's health and problems from a [`View`].

use std::collections::BTreeSet;
use std::net::SocketAddr;

use haystack_wire::address::DEFAULT_PORT;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::admin::{GroupStatus, NodeStatus};
use haystack_wire::message::directory::{NodeState, Standing};
use haystack_wire::message::maintenance::DiskState;
use haystack_wire::message::membership::MemberState;
use haystack_wire::message::plan::Plans;
use haystack_wire::unlisted_variant;

use crate::level::{self, refusal};
use crate::plans::learners;
use crate::roster::{Row, rows};
use crate::service::{Service, Voters};
use crate::text::count;
use crate::view::{View, awaits_restore, founding, group_name, is_fenced, is_restoring, no_cluster, who};
use crate::{backup, changes, findings, memory, promotion, remedies, storage};

/// The maximum number of ranges of partition numbers that a message lists. A longer list is abbreviated.
const RUNS_MAX: usize = 6;

const LOSES_DATA: &str = "one more node failure would lose data";
const HAS_ONE_DISK: &str = "only one replica is left, so the loss of its disk would lose all its data";
const INTERRUPTS: &str = "one more node failure would interrupt service";
const AWAITS_RESTORE: &str = "this cluster awaits `haystackctl restore`. To start empty instead, run `haystackctl found --without-restore`";

/// The overall health of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// All nodes are up and healthy, and every group has a leader and all its replicas.
    Ok,
    /// All data can be read, but something needs attention. Writes may be refused.
    Degraded,
    /// Some or all data is not served.
    Unavailable,
}

impl Health {
    /// The name used in text and JSON.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        }
    }
}

/// The health with its reasons.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The overall health, which the worst problem determines.
    pub health: Health,
    /// What is wrong, the worst first.
    pub problems: Vec<String>,
}

/// Determines the cluster's health and lists its problems.
pub fn judge(view: &View) -> Report {
    let unfounded = no_cluster(view).map(|why| (Health::Unavailable, why.to_owned()));
    let mut problems: Vec<(Health, String)> = unfounded.into_iter().collect();
    problems.extend(promotion::hold(view).map(|problem| (Health::Unavailable, problem)));
    problems.extend(promotion::problem(view).map(|problem| (Health::Degraded, problem)));
    if has_no_reports(view) {
        let text = format!("{} did not collect replica status in time: try again", view.base.name);
        problems.push((Health::Unavailable, text));
    } else {
        problems.extend(of_groups(view));
    }
    problems.extend(of_nodes(view).map(|problem| (Health::Degraded, problem)));
    problems.extend(findings::problems(view).into_iter().map(|problem| (Health::Degraded, problem)));
    problems.extend(strangers(view).map(|problem| (Health::Degraded, problem)));
    problems.extend(to_settle(view).map(|problem| (Health::Degraded, problem)));
    problems.extend(memory::problems(view).map(|problem| (Health::Degraded, problem)));
    problems.extend(storage::problems(view, |_| true).map(|problem| (Health::Degraded, problem)));
    problems.extend(backup::problem(view).map(|problem| (Health::Degraded, problem)));
    problems.extend(why_closed(view).map(|problem| (Health::Unavailable, problem)));
    problems.extend(level::obstacle(view).map(|problem| (Health::Unavailable, problem)));
    if awaits_restore(&view.base) && !is_restoring(view) {
        // This does not keep the cluster from being ready, since the restore itself waits for that.
        problems.push((Health::Unavailable, AWAITS_RESTORE.to_owned()));
    }
    problems.sort_by_key(|(health, _)| std::cmp::Reverse(*health));
    let health = problems.first().map_or(Health::Ok, |(health, _)| *health);
    Report { health, problems: problems.into_iter().map(|(_, problem)| problem).collect() }
}

/// What the health means for clients.
pub(crate) fn meaning(view: &View, health: Health, warnings: usize) -> String {
    let service = Service::of_cluster(view);
    let is_worst = |group: &&GroupStatus| Service::of(view, group) == service;
    let place = match names(view.partitions().filter(is_worst)) {
        Some(names) if !view.partitions().all(|group| is_worst(&group)) => format!(" in {names}"),
        _ => String::new(),
    };
    match (health, service) {
        (Health::Unavailable, _) => "some or all data is not served".to_owned(),
        (_, Service::Nothing | Service::Reads) => format!("reads are served, but writes are refused{place}"),
        (_, Service::Deletes) => {
            format!(
                "reads and deletes are served, but writes that add data are refused{place}, or soon will be"
            )
        }
        (Health::Degraded, _) => "all data is served, but the cluster needs attention".to_owned(),
        (Health::Ok, _) if warnings == 0 => "nothing needs attention".to_owned(),
        (Health::Ok, _) => format!("all data is served, with {}", count(warnings as u64, "warning")),
    }
}

/// The reasons why the cluster is not ready. It is ready when every group has a leader and its replicas, and every
/// initial member is up or was removed.
pub fn missing(view: &View) -> Vec<String> {
    if let Some(why) = founding(view) {
        return vec![why];
    }
    let mut missing = Vec::from_iter(promotion::hold(view));
    missing.extend(founders(view));
    let leaderless = names(view.groups.iter().filter(|group| group.leader.is_none()));
    missing.extend(leaderless.map(|names| format!("{names}: no leader")));
    let short =
        names(view.groups.iter().filter(|group| group.leader.is_some() && awaits_replica(view, group)));
    missing.extend(short.map(|names| format!("{names}: under-replicated")));
    missing.extend(why_closed(view));
    missing.extend(level::obstacle(view));
    missing
}

/// Why requests are refused as not ready, unless the cause is a partition without a leader.
pub fn why_not_ready(view: &View) -> Option<String> {
    let awaited = || awaits_restore(&view.base).then(|| AWAITS_RESTORE.to_owned());
    founding(view).or_else(|| promotion::hold(view)).or_else(|| why_closed(view)).or_else(awaited)
}

/// Why a write was refused for lack of room, with the remedy.
pub fn why_full(view: &View) -> String {
    // One disk that is short of space refuses nothing while a majority has room.
    let is_refusing = Service::of_cluster(view) < Service::Writes;
    let disks = storage::problems(view, |it| matches!(it.disk, DiskState::Low | DiskState::Full));
    let memory = memory::problems(view).map(|problem| format!("the memory limit is reached on {problem}"));
    let cause = memory.chain(disks.filter(|_| is_refusing)).next();
    cause.unwrap_or_else(|| format!("the write would exceed the memory limit of a node: {}", memory::REMEDY))
}

/// Why the cluster refuses clients, even if its groups are healthy.
fn why_closed(view: &View) -> Option<String> {
    if is_fenced(view) {
        return Some("this cluster is fenced, because an older one has the same name".to_owned());
    }
    is_restoring(view).then(|| storage::RESTORING.to_owned())
}

/// Whether readiness must wait for more replicas of a group: either a replica is missing and a spare node could host
/// it, or the group has lost replicas and one more failure would cost its majority.
fn awaits_replica(view: &View, group: &GroupStatus) -> bool {
    let facts = view.facts(group);
    let is_spare = |node: &NodeStatus| {
        node.up
            && !matches!(node.state, Some(NodeState::Draining | NodeState::Gone))
            && group.replicas.iter().all(|replica| Some(replica.node) != node.node)
    };
    let is_small_directory = group.group == GroupId::DIRECTORY && facts.replicas < 3;
    (facts.is_degraded() || is_small_directory) && view.nodes.iter().any(is_spare)
        || facts.there() < facts.replicas && facts.is_last_majority()
}

/// The reasons why restarting a daemon is not yet safe. Every group must have a leader and all its replicas, and must
/// keep its majority without one of them. All nodes must be up, and no replica may be moving.
pub fn before_restart(view: &View, plans: &Plans) -> Vec<String> {
    if let Some(why) = founding(view) {
        return vec![why];
    }
    if has_no_reports(view) {
        return vec![format!("{} did not collect replica status in time: try again", view.base.name)];
    }
    let mut missing: Vec<String> = of_groups(view).into_iter().map(|(_, problem)| problem).collect();
    let is_thin = |group: &&GroupStatus| {
        let facts = view.facts(group);
        group.leader.is_some() && !facts.is_degraded() && facts.is_last_majority()
    };
    for (durable, harm) in
        [(false, "discards the node's data"), (true, "interrupts service but loses no data")]
    {
        let thin = view.groups.iter().filter(is_thin).filter(|group| storage::is_durable(group) == durable);
        missing.extend(
            names(thin).map(|names| format!("{names}: too few replicas to tolerate a restart, which {harm}")),
        );
    }
    missing.extend(storage::problems(view, |condition| !storage::can_vote(condition)));
    let has_successor = |old: &NodeStatus| {
        let replaces = |new: &NodeStatus| new.addr == old.addr || new.state.is_some();
        view.nodes.iter().any(|new| new.up && new.name == old.name && replaces(new))
    };
    missing.extend(view.nodes.iter().filter_map(|node| match node.state {
        _ if view.is_superseded(node) => None,
        Some(NodeState::Gone) => None,
        _ if refusal(view, node).is_some() => of_node(view, node),
        Some(NodeState::Joining) => Some(format!("{} is joining", who(node))),
        None if node.up && node.member == Some(MemberState::Alive) => {
            Some(format!("{} is joining", who(node)))
        }
        None => None,
        Some(_) if !node.up && has_successor(node) && changes::are_repairs_paused(view) => Some(format!(
            "{} has restarted without its data, and repairs are paused: resume them, or force this one with \
             `haystackctl remove {}`, which removes only the old identity",
            who(node),
            node.name
        )),
        Some(_) if !node.up && has_successor(node) => {
            Some(format!("{} has restarted without its data: wait for the repair", who(node)))
        }
        Some(_) if promotion::is_superseded(view, node) => of_node(view, node),
        Some(_) if !node.up && !view.has_other_key(node) => of_node(view, node).map(|said| {
            if remedies::awaits_repair(view, node) {
                return format!("{said}: start it, or wait for the repair of its replicas");
            }
            let name = node.node.map_or_else(|| node.addr.to_string(), |id| view.name_of(id));
            format!("{said}: start it, or run `haystackctl remove {name}` if it is permanently lost")
        }),
        Some(_) => of_node(view, node),
    }));
    missing.extend(promotion::hold(view).into_iter().chain(promotion::problem(view)));
    // Each further upgraded node would refuse Redis clients too.
    missing.extend(level::obstacle(view));
    let open = plans.plans.len() as u64;
    if missing.len() == 1 && open == 0 && plans.held_up.is_empty() && directory_has_removed_node(view) {
        missing.push("without a new node, the directory shrinks after a minute".to_owned());
    }
    missing.extend((open > 0).then(|| format!("{} open", count(open, "plan"))));
    missing
}

/// What can make a restart harmful, although [`before_restart`] allows it: the restart may be the remedy, or the cause may
/// be permanent. Each of `restarts` lists nodes that may stop together.
pub fn restart_risks(view: &View, restarts: &[Vec<NodeId>]) -> Vec<String> {
    let mut refusing = Vec::new();
    let mut endangered = Vec::new();
    for group in view.partitions() {
        let voters = Voters::of(view, group);
        let stopping = |nodes: &[NodeId]| voters.all.iter().filter(|node| nodes.contains(node)).count();
        let mut relevant = restarts.iter().filter(|nodes| stopping(nodes) > 0);
        if relevant.clone().any(|nodes| voters.all.len() - stopping(nodes) < voters.writers_needed(view)) {
            refusing.push(group.group);
        } else if relevant.any(|nodes| !voters.survives(view, nodes, 0)) {
            endangered.push(group.group);
        }
    }
    let mut risks = findings::restart_risks(view);
    risks.extend(names_of(refusing.into_iter()).map(|names| {
        format!(
            "{names}: writes will be refused during a restart, because fewer replicas remain than \
             `min_replicas_for_writes` requires. To avoid that, lower it with `haystackctl config set` until the last restart"
        )
    }));
    risks.extend(names_of(endangered.into_iter()).map(|names| {
        format!(
            "{names}: writes can fail during a restart, because a remaining replica is impaired or lacks disk space. See \
             `haystackctl status`"
        )
    }));
    risks
}

/// Whether the directory, and no other group, still lists a removed node as a replica.
fn directory_has_removed_node(view: &View) -> bool {
    let is_removed = |node| view.row(node).is_some_and(|row| row.state == Some(NodeState::Gone));
    let groups =
        view.groups.iter().filter(|group| group.replicas.iter().any(|replica| is_removed(replica.node)));
    groups.map(|group| group.group).eq([GroupId::DIRECTORY])
}

/// The initial members that have not joined or do not answer. Those configured by IP address are matched by address;
/// those configured by host name are only counted. One that was removed is not missed, once no replica is.
fn founders(view: &View) -> Vec<String> {
    let is_whole = view.groups.iter().all(|group| !view.facts(group).is_degraded());
    let is_part = |node: &&NodeStatus| node.up && node.standing == Some(Standing::Member);
    let part = || view.nodes.iter().filter(is_part);
    let mut missing = Vec::new();
    let mut by_name = 0;
    for founder in &view.base.founders {
        let Some(address) = address(founder) else {
            by_name += 1;
            continue;
        };
        let is_retired = is_whole && view.members().all(|node| node.addr != address);
        if !is_retired && part().all(|node| node.addr != address) {
            let at_address = view.nodes.iter().filter(|node| node.addr == address);
            let why = at_address.filter_map(|node| of_node(view, node)).next_back();
            missing.push(why.unwrap_or_else(|| format!("{founder} is not a member")));
        }
    }
    if part().count() < if is_whole { by_name.min(view.members().count()) } else { by_name } {
        let rest: Vec<String> = of_nodes(view).filter(|problem| !missing.contains(problem)).collect();
        let left = format!("{} of {} initial members have joined", part().count(), view.base.founders.len());
        missing.extend(if rest.is_empty() { vec![left] } else { rest });
    }
    missing
}

/// Parses an initial member's configured address. Returns `None` for a host name.
fn address(founder: &str) -> Option<SocketAddr> {
    let bare = || founder.trim_matches(['[', ']']).parse().ok().map(|ip| SocketAddr::new(ip, DEFAULT_PORT));
    founder.parse().ok().or_else(bare)
}

/// Whether the status has no reports, not even the sender's own. That happens when a daemon gets too many status
/// requests at once.
fn has_no_reports(view: &View) -> bool {
    let reports = view.groups.iter().flat_map(|group| &group.replicas);
    !view.groups.is_empty()
        && view.row(view.base.node).is_some_and(|row| !row.reported)
        && reports.into_iter().all(|replica| replica.report.is_none())
}

/// The problems of groups. They are the effects of those of nodes.
pub(crate) fn of_groups(view: &View) -> Vec<(Health, String)> {
    let mut problems = Vec::new();
    let mut tell = |health, text: &str, is_such: &dyn Fn(&GroupStatus) -> bool| {
        let names = names(view.groups.iter().filter(|group| is_such(group)));
        problems.extend(names.map(|names| (health, format!("{names}: {text}"))));
    };
    let has_majority = |group: &GroupStatus| view.facts(group).has_majority();
    let awaits_start = |group: &GroupStatus| !has_majority(group) && storage::awaits_start(view, group);
    let is_served = |group: &GroupStatus| has_majority(group) && group.leader.is_some();
    let is_degraded = |group: &GroupStatus| is_served(group) && view.facts(group).is_degraded();
    let is_last = |group: &GroupStatus| view.facts(group).is_last_majority();
    let is_unexplained = |group: &GroupStatus| {
        !has_majority(group) && !awaits_start(group) && !storage::awaits_restore(view, group)
    };
    tell(Health::Unavailable, "no majority of replicas; unavailable, see `haystackctl recover`", &|group| {
        is_unexplained(group) && !storage::has_intact_majority(view, group)
    });
    tell(Health::Unavailable, "no majority of replicas; unavailable until enough of them answer", &|group| {
        is_unexplained(group) && storage::has_intact_majority(view, group)
    });
    tell(Health::Unavailable, "being prepared for the restore", &|group| {
        !has_majority(group) && storage::awaits_restore(view, group)
    });
    tell(
        Health::Unavailable,
        if view.nodes.iter().any(|node| view.has_other_key(node)) {
            "no majority of replicas; unavailable until enough nodes run with the same key"
        } else {
            "no majority of replicas; unavailable until the stopped nodes are started"
        },
        &|group| awaits_start(group) && !promotion::is_unrecorded(group),
    );
    tell(
        Health::Unavailable,
        "recovered by force; unavailable until the coordinator records that",
        &|group| awaits_start(group) && promotion::is_unrecorded(group),
    );
    tell(Health::Unavailable, "no leader; unavailable", &|group| {
        has_majority(group) && group.leader.is_none()
    });
    tell(Health::Degraded, "fewer replicas answer than `min_replicas_for_writes` requires", &|group| {
        is_served(group) && view.facts(group).live < Voters::of(view, group).writers_needed(view)
    });
    let is_repaired =
        |group: &GroupStatus| view.plan_of(group.group).is_some_and(|plan| learners(plan).next().is_some());
    for (said, repaired) in [("under-replicated", false), ("under-replicated, being repaired", true)] {
        let is_such = |group: &GroupStatus| is_degraded(group) && is_repaired(group) == repaired;
        for risk in [LOSES_DATA, HAS_ONE_DISK, INTERRUPTS] {
            tell(Health::Degraded, &format!("{said}; {risk}"), &|group| {
                is_such(group) && is_last(group) && risk_of(group) == risk
            });
        }
        tell(Health::Degraded, said, &|group| is_such(group) && !is_last(group));
    }
    problems
}

/// What the next failure would do to a group that has no replica to spare.
fn risk_of(group: &GroupStatus) -> &'static str {
    match group.replicas.len() {
        _ if !storage::is_durable(group) => LOSES_DATA,
        1 => HAS_ONE_DISK,
        _ => INTERRUPTS,
    }
}

/// The problems of individual nodes.
fn of_nodes(view: &View) -> impl Iterator<Item = String> {
    rows(view).into_iter().filter_map(|row| cause(view, &row))
}

/// What is wrong with a node, if anything.
pub(crate) fn cause(view: &View, row: &Row<'_>) -> Option<String> {
    let conflict = refusal(view, row.current)
        .or_else(|| row.conflict(view))
        .map(|conflict| format!("{} {conflict}", who(row.current)));
    let is_stopped = |node| {
        storage::can_return(view, node)
            && view.replicas_on(node) > 0
            && !promotion::is_superseded(view, row.current)
            && !view.answered(Some(node))
            && !view.has_other_key(row.current)
            && !findings::is_cut_off(view, row.current)
    };
    let advice = match view.nodes.iter().find(|other| other.up && other.addr == row.current.addr) {
        _ if !row.current.node.is_some_and(is_stopped) => String::new(),
        Some(other) => format!("; {} now runs at its address, without its data", other.name),
        None => "; if its disk still has its data, start it".to_owned(),
    };
    conflict.or_else(|| of_node(view, row.current).map(|problem| problem + &advice))
}

fn of_node(view: &View, node: &NodeStatus) -> Option<String> {
    let who = who(node);
    let is_founded = view.base.standing != Standing::Founding;
    // A node whose messages are ignored does not count as up.
    if let Some(refusal) = refusal(view, node) {
        return Some(format!("{who} {refusal}"));
    }
    if !node.up {
        let said = match node.state {
            Some(NodeState::Gone) => {
                format!("{who} is permanently gone: a daemon started there joins as a spare")
            }
            _ if view.has_other_key(node) => format!(
                "{who} runs, but has another cluster key than {}. On a host that has missed `haystackctl key rotate`, replace \
                 the `key_file` by the current one, and restart the daemon",
                view.base.name
            ),
            _ if node.node.is_none() => format!("no daemon was seen at {who}"),
            // A dead or departed process that is not in the directory's node table does not count as missing.
            None if view.base.standing == Standing::Member && is_forgotten(node) => return None,
            _ if view.answered(node.node) => {
                format!("{who} is unreachable from {}, but reachable from this client", view.base.name)
            }
            _ if findings::is_cut_off(view, node) => {
                format!("{who} runs, but is unreachable from {}", view.base.name)
            }
            _ => format!("{who} does not answer"),
        };
        return Some(said);
    }
    if let Some(remedy) = address_remedy(view, node) {
        return Some(format!("{who} runs, but does not answer at this advertised address: {remedy}"));
    }
    match (node.state, node.standing) {
        (Some(NodeState::Suspect | NodeState::Down), _) => {
            Some(format!("{who} is reachable from {}, but not from the coordinator", view.base.name))
        }
        (Some(NodeState::Gone), _) => Some(format!("{who} is reachable, but the coordinator has removed it")),
        (_, Some(Standing::Member)) => None,
        (_, Some(Standing::Standby)) => Some(format!("{who} is standby and serves no requests")),
        (_, Some(Standing::Founding)) if is_founded => Some(format!("{who} is waiting for bootstrap")),
        (_, None) if is_founded => Some(format!("{who} has not reported its state")),
        (_, Some(Standing::Founding) | None) => None,
        _ => unlisted_variant(),
    }
}

/// What to do if peers get no answer at a node's advertised address.
fn address_remedy(view: &View, node: &NodeStatus) -> Option<&'static str> {
    view.about(node.node, |it| it.is_misaddressed.then_some(()))?;
    Some(if node.addr.ip().is_loopback() {
        "restart it with `advertise` set to an address that other hosts can reach"
    } else {
        "check its `advertise`, and the DNS record or port forwarding behind it"
    })
}

const fn is_forgotten(node: &NodeStatus) -> bool {
    matches!(node.member, Some(MemberState::Dead | MemberState::Left))
}

/// Reports the daemons that answered for a different cluster.
fn strangers(view: &View) -> impl Iterator<Item = String> {
    let ours = view.base.cluster;
    let others =
        view.answers.iter().filter(move |(_, status)| status.cluster.is_some_and(|_| ours.is_some()));
    others.filter(move |(_, status)| status.cluster != ours).map(|(address, status)| {
        let cluster = status.cluster.map_or_else(String::new, |cluster| cluster.short());
        format!("{} at {address} belongs to another cluster ({cluster})", status.name)
    })
}

/// Problems that members report about themselves, and that need an operator.
fn to_settle(view: &View) -> impl Iterator<Item = String> {
    // A held daemon cannot know of a promotion, and may name a command that would then lose writes.
    let members =
        view.answers.iter().map(|(_, status)| status).filter(|status| !promotion::is_held(view, status));
    let said = members.filter(|status| status.standing == Standing::Member && !status.waits_for.is_empty());
    said.map(|status| format!("{} reports: {}", status.name, status.waits_for))
}

/// Formats groups as `the directory, partitions 1, 2, 5`. Returns `None` if there are none.
pub fn names<'a>(groups: impl Iterator<Item = &'a GroupStatus>) -> Option<String> {
    names_of(groups.map(|group| group.group))
}

/// Like [`names`], from ids. A long list is shortened to `40 partitions (1, 2, 5-7, ...)`.
pub fn names_of(groups: impl Iterator<Item = GroupId>) -> Option<String> {
    let mut groups: BTreeSet<GroupId> = groups.collect();
    let mut parts = Vec::from_iter(groups.take(&GroupId::DIRECTORY).map(group_name));
    let runs = runs(groups.iter().map(|group| group.0));
    match groups.len() {
        0 => {}
        1 => parts.extend(groups.first().copied().map(group_name)),
        _ if runs.len() <= RUNS_MAX => parts.push(format!("partitions {}", runs.join(", "))),
        all => parts.push(format!("{all} partitions ({}, ...)", runs[..RUNS_MAX / 2].join(", "))),
    }
    (!parts.is_empty()).then(|| parts.join(", "))
}

/// Formats ascending numbers, collapsing three or more consecutive ones into a range such as `1-8`.
fn runs(numbers: impl Iterator<Item = u32>) -> Vec<String> {
    let mut runs: Vec<(u32, u32)> = Vec::new();
    for number in numbers {
        match runs.last_mut() {
            Some((_, last)) if *last + 1 == number => *last = number,
            _ => runs.push((number, number)),
        }
    }
    let text = |(first, last): (u32, u32)| match last - first {
        0 => first.to_string(),
        1 => format!("{first}, {last}"),
        _ => format!("{first}-{last}"),
    };
    runs.into_iter().map(text).collect()
}
