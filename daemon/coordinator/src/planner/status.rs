//! Messages that explain why planning is blocked, with the remedy.

use haystack_wire::ids::GroupId;
use haystack_wire::message::directory::NodeState;

use super::survey::Survey;
use crate::machine::named;

/// Maximum names listed in a message. The rest are only counted.
const NAMES_MAX: usize = 5;

/// The groups whose needed change cannot be planned.
#[derive(Default)]
pub(super) struct Blocked {
    /// Groups without a reachable majority.
    pub(super) lost: Vec<GroupId>,
    /// Groups that need a new replica that no node can take.
    pub(super) short: Vec<GroupId>,
    /// Groups whose change would give one host a majority.
    pub(super) crowded: Vec<GroupId>,
}

impl Survey<'_> {
    /// The reason to suspend planning if half of the nodes are silent but not proven dead, which suggests that the
    /// coordinator is isolated. Silent nodes that are draining or hold no replicas are ignored, since they may never be
    /// removed.
    pub(super) fn own_network(&self) -> Option<String> {
        let holds = self.holds_replicas();
        let missed = |at: &usize| {
            holds[*at] && !matches!(self.nodes[*at].state, NodeState::Gone | NodeState::Draining)
        };
        let counted: Vec<usize> =
            (0..self.nodes.len()).filter(|at| !self.nodes[*at].silent || missed(at)).collect();
        let silent: Vec<usize> = counted.iter().copied().filter(|at| self.nodes[*at].silent).collect();
        (!silent.is_empty() && 2 * silent.len() >= counted.len()).then(|| {
            format!(
                "{} of {} nodes do not answer ({}) but are not confirmed dead. This may be a network partition, so \
                 no replicas are moved. Restore connectivity, or remove nodes that are permanently lost",
                silent.len(),
                counted.len(),
                self.names(&silent)
            )
        })
    }

    /// Explains why needed repairs are not planned.
    pub(super) fn held_up(&self, Blocked { lost, short, crowded }: &Blocked) -> String {
        let mut words = Vec::new();
        if !lost.is_empty() {
            words.push(format!(
                "cannot reconfigure {} without a reachable majority of replicas: bring back the missing nodes, or \
                 see `haystackctl recover`",
                groups(lost)
            ));
        }
        let holds = self.holds_replicas();
        let down =
            |at: &usize| holds[*at] && self.nodes[*at].state == NodeState::Down && !self.nodes[*at].lost;
        let paused: Vec<usize> = (0..self.nodes.len()).filter(down).collect();
        if !paused.is_empty() {
            words.push(format!(
                "repairs are paused, and these nodes do not answer: {}. Bring them back, remove those that are \
                 permanently lost, or run `haystackctl config set pause_repairs no`",
                self.names(&paused)
            ));
        }
        let partitions = short.iter().copied().filter(|group| *group != GroupId::DIRECTORY);
        let (avoiding, short): (Vec<GroupId>, Vec<GroupId>) =
            partitions.partition(|group| self.avoided.contains_key(group));
        if !avoiding.is_empty() {
            words.push(format!(
                "the last move of {} was aborted or has stalled, and is tried again within five minutes. To try it now, \
                 run `haystackctl rebalance`",
                groups(&avoiding)
            ));
        }
        if !short.is_empty() {
            let fit = self.nodes.iter().filter(|node| node.fit()).count();
            let has_drained = self.nodes.iter().any(|node| node.leaves);
            let keep = if has_drained { "`haystackctl keep` a drained one, " } else { "" };
            words.push(format!(
                "no node is free for the missing replicas of {}: the replication factor is {}, and the number of \
                 eligible nodes is {fit}. Add nodes, {keep}or lower it with `haystackctl set replicas`",
                groups(&short),
                self.map.degree
            ));
        }
        if !crowded.is_empty() {
            let absent: Vec<usize> = (0..self.nodes.len()).filter(|at| !self.nodes[*at].fit()).collect();
            let mut text = format!(
                "cannot reconfigure {} without giving one host a majority of the replicas: add a node on another host",
                groups(crowded)
            );
            if !absent.is_empty() {
                text += &format!(
                    ", or bring back {}. To continue on fewer hosts, stop these nodes and run `haystackctl remove` \
                     for each",
                    self.names(&absent)
                );
            }
            words.push(text);
        }
        words.join("; ")
    }

    /// Whether each node holds a replica.
    fn holds_replicas(&self) -> Vec<bool> {
        let mut holds = vec![false; self.nodes.len()];
        named(self.map).filter_map(|node| self.at(node)).for_each(|at| holds[at] = true);
        holds
    }

    /// A node's name, qualified if a running successor has the same one.
    fn name(&self, at: usize) -> String {
        let name = &self.infos[at].name;
        let is_successor = |other: usize| self.nodes[other].answers && self.infos[other].name == *name;
        if self.nodes[at].silent && (0..self.nodes.len()).any(is_successor) {
            format!("{name} (before its restart)")
        } else {
            name.clone()
        }
    }

    fn names(&self, nodes: &[usize]) -> String {
        abridged(nodes, |at| self.name(*at))
    }
}

/// Formats a list of groups for a message.
pub(crate) fn groups(groups: &[GroupId]) -> String {
    abridged(groups, |group| match *group {
        GroupId::DIRECTORY => "the directory".to_owned(),
        group => format!("partition {group}"),
    })
}

fn abridged<T>(items: &[T], name: impl Fn(&T) -> String) -> String {
    let names: Vec<String> = items.iter().take(NAMES_MAX).map(name).collect();
    let more = items.len() - names.len();
    if more > 0 { format!("{} and {more} more", names.join(", ")) } else { names.join(", ") }
}
