//! Status messages that explain why a process is not serving yet.

use std::fmt;

use haystack_wire::ids::{ClusterId, NodeId};
use haystack_wire::message::directory::{AUTO_PARTITIONS, Standing};

use super::discovery::{Blocker, SEED_TIMEOUT};
use super::{Bootstrap, Phase};
use crate::directory::identity_file::Intent;

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster { cluster, addr } => write!(
                f,
                "the daemon at {addr} belongs to cluster {}, so this daemon waits to join that cluster. Only if this \
                 persists and all its daemons were restarted, so that the data is lost, run `haystackctl found \
                 --abandon-old-data` to start an empty cluster",
                cluster.short()
            ),
            Self::Unordered => f.write_str(
                "this host was set up for a cluster that may already exist, so it waits for a member to contact it. Check \
                 the network, or install a current bundle if the members or the key have changed. If that cluster is lost, \
                 set up new hosts with `haystackctl init --from`, or set `bootstrap = \"restore\"` and restart. To start \
                 an empty cluster, run `haystackctl found --abandon-old-data`",
            ),
            Self::OtherKey(addr) => write!(
                f,
                "the daemon at {addr} expects a member at this address, and has another key. To join its cluster, install \
                 its current bundle or key file here, and restart. To start an empty cluster beside it, run `haystackctl \
                 found --abandon-old-data`"
            ),
            Self::Seeds(seeds) => {
                write!(
                    f,
                    "waiting up to {SEED_TIMEOUT:?} for an existing cluster to answer at {}",
                    seeds.join(", ")
                )
            }
            Self::Listening => f.write_str("listening for an existing cluster before creating one"),
        }
    }
}

impl Bootstrap {
    /// Why this process does not serve, and what it waits for; empty for a member.
    pub fn waits_for(&self) -> String {
        match &self.phase {
            Phase::Seeking if self.is_undecided() => format!(
                "fork: this node forks its data once all founders are ready to, and stays in its cluster if a member \
                 answers first; {}",
                self.fork_obstacle().unwrap_or_else(|| self.seeking_waits_for())
            ),
            Phase::Member { .. } => String::new(),
            Phase::Standby { cluster } if self.gave_up(*cluster) => format!(
                "standby: this process abandoned the bootstrap of cluster {}, which completed anyway, so it cannot vote. \
                 Restart this daemon to join as a new process",
                cluster.short()
            ),
            Phase::Standby { cluster } if self.reachable_members(*cluster) > 0 => format!(
                "joining: waiting for the coordinator of cluster {} to admit this daemon",
                cluster.short()
            ),
            Phase::Standby { cluster } if let Some(strangers) = self.strangers(*cluster) => strangers,
            Phase::Standby { cluster } if self.is_alone() && !self.me.node.is_durable() => format!(
                "standby: this daemon was the only node of cluster {}, and lost its in-memory data when it stopped. Run \
                 `haystackctl found --abandon-old-data` to start empty. Set `durable` to keep data across restarts",
                cluster.short()
            ),
            Phase::Standby { cluster } if !self.waiting.1 => {
                format!(
                    "standby: looking for members of cluster {}, to which this host belongs",
                    cluster.short()
                )
            }
            Phase::Standby { cluster } if self.me.node.is_durable() => format!(
                "standby: this host was part of cluster {} under another id, but no member answers. Start the other \
                 nodes. If all of them have put their data into quarantine, stop them and run `haystackd storage fork` on \
                 each, or set a new `storage_fork` label. To start empty and restore a backup, run `haystackctl found --abandon-old-data`",
                cluster.short()
            ),
            Phase::Standby { cluster } => format!(
                "standby: this host was part of cluster {}, but no member answers. Check that the remaining members are \
                 reachable. If all daemons were restarted, the in-memory data is lost: run \
                 `haystackctl found --abandon-old-data` to start an empty cluster",
                cluster.short()
            ),
            Phase::Counting { list, grants } => {
                let missing = list.founders.iter().filter(|founder| !grants.contains(&founder.node));
                let names: Vec<_> = missing.map(|founder| founder.name.clone()).collect();
                format!(
                    "bootstrap: {} of {} founders have accepted the proposal, waiting for {}",
                    grants.len(),
                    list.founders.len(),
                    names.join(", ")
                )
            }
            Phase::Granted { list } => {
                let proposer = list.founders.iter().find(|founder| founder.node == list.proposer);
                let name = proposer.map_or("the proposer", |proposer| proposer.name.as_str());
                if !self.waiting.1 {
                    return format!("bootstrap: accepted the proposal, waiting for {name} to confirm it");
                }
                format!(
                    "bootstrap: accepted the proposal, waiting for {name} to confirm it. Start that daemon. If it is \
                     permanently lost, run `haystackctl found --abandon-old-data` on the others"
                )
            }
            Phase::Seeking => self.seeking_waits_for(),
        }
    }

    fn other_terms(&self, (partitions, replicas): (u32, u32)) -> String {
        let counts = |partitions, replicas| match partitions {
            AUTO_PARTITIONS => format!("partitions = \"auto\" and replicas = {replicas}"),
            _ => format!("partitions = {partitions} and replicas = {replicas}"),
        };
        let (own_partitions, own_replicas) = self.terms();
        format!(
            "configured with {}, and this daemon with {}",
            counts(partitions, replicas),
            counts(own_partitions, own_replicas)
        )
    }

    /// The configuration mismatch, if any, that prevents a bootstrap with the linked peer `node`.
    pub fn differs_from(&self, node: NodeId) -> Option<String> {
        let seen = self.seen.get(&node)?;
        if self.phase != Phase::Seeking
            || !seen.is_among(&self.config.founders)
            || !self.config.is_founder()
            || seen.standing != Standing::Founding
        {
            return None;
        }
        let who = format!("{} at {}", seen.info.name, seen.info.addr);
        if seen.founders_hash != self.founders_hash {
            Some(format!("{who} has a different list of founders"))
        } else if seen.terms != self.terms() {
            Some(format!("{who} is {}", self.other_terms(seen.terms)))
        } else {
            None
        }
    }

    /// Describes the reachable members of other clusters.
    fn strangers(&self, own: ClusterId) -> Option<String> {
        let others = self.seen.values().filter(|seen| seen.up && seen.standing == Standing::Member);
        let others: Vec<_> = others.filter(|seen| seen.cluster.is_some_and(|other| other != own)).collect();
        let cluster = others.first()?.cluster?;
        let names: Vec<_> =
            others.iter().take(3).map(|seen| format!("{} at {}", seen.info.name, seen.info.addr)).collect();
        Some(format!(
            "standby: the state directory belongs to cluster {}, but the daemons that answer belong to cluster {} ({}). \
             Set `seeds` to members of the former, or restart with an empty `state_dir` to join the latter",
            own.short(),
            cluster.short(),
            names.join(", ")
        ))
    }

    fn seeking_waits_for(&self) -> String {
        if self.is_fenced {
            return "joining: this node has left its cluster for an older one, of which no member answers. Start those \
                    nodes. If they are lost, run `haystackctl found --abandon-old-data`"
                .to_owned();
        }
        if self.intent == Intent::Rejoin {
            return "joining: this node's files were damaged, and no member of its cluster answers. Start the other nodes. \
                    If none has kept its data, save what `haystackd storage salvage` finds, then run `haystackctl found \
                    --abandon-old-data`"
                .to_owned();
        }
        if let Some((_, addr)) =
            self.existing_cluster().filter(|(cluster, _)| self.is_fork_of(Some(*cluster)))
        {
            return format!(
                "fork: the daemon at {addr} belongs to the original cluster. If it runs on a copy, fork it too: \
                 restart all nodes with a new `storage_fork` label, or stop it and run `haystackd storage fork` there. \
                 Otherwise give the fork addresses of its own, and name only those in `founders` and `seeds`. If only this \
                 node was forked, by mistake, restart it with an empty state directory or run `haystackd storage claim \
                 --copy`"
            );
        }
        if self.config.founders.is_empty() && !self.config.founder_names.is_empty() {
            return format!(
                "bootstrap: cannot resolve all founders. Check DNS or /etc/hosts for {}",
                self.config.founder_names.join(", ")
            );
        }
        if !self.config.is_founder() {
            let outside = match self.config.founders.is_empty() {
                true => String::new(),
                false => format!(
                    "this node's address, {}, is not among the founders (behind NAT, set `advertise` to its entry), and ",
                    self.me.addr
                ),
            };
            let key = if self.config.keys.is_empty() {
                "`key_file` is set if the cluster has a key"
            } else {
                "`key_file` holds the cluster's key"
            };
            return format!(
                "joining: {outside}no cluster member answers at {} yet. Check that one is running and reachable, that `cluster` \
                 matches its configuration, and that {key}. If those hosts have been replaced, put a current member in \
                 `seeds`, or install a current bundle",
                [&self.config.founder_names[..], &self.config.seed_names].concat().join(", ")
            );
        }
        if let Some(namesake) = self.namesake() {
            return format!("bootstrap: {namesake}");
        }
        let mut missing = Vec::new();
        for (addr, name) in self.config.founders.iter().zip(&self.config.founder_names) {
            if *addr == self.me.addr {
                continue;
            }
            match self.seen_at(*addr) {
                Some(seen) if seen.up && seen.standing != Standing::Founding => {
                    missing.push(format!("{name} (already belongs to a cluster: see its status)"));
                }
                Some(seen) if seen.up && seen.founders_hash != self.founders_hash => {
                    let own = &self.config.founder_names;
                    missing.push(format!(
                        "{name} (its list of founders differs); its config needs `founders = {own:?}`"
                    ));
                }
                Some(seen) if seen.up && seen.terms != self.terms() => {
                    missing.push(format!("{name} ({})", self.other_terms(seen.terms)));
                }
                Some(seen) if seen.up => {}
                _ => missing.push(format!("{name} (missing)")),
            }
        }
        let total = self.config.founders.len();
        if missing.is_empty() {
            return match self.blocker() {
                Some(blocker) => format!("bootstrap: {blocker}"),
                None => format!("bootstrap: {total} of {total} founders are ready, waiting for a proposal"),
            };
        }
        format!(
            "bootstrap: {} of {total} founders are ready, waiting for {}",
            total - missing.len(),
            missing.join(", ")
        )
    }
}
