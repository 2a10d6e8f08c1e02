//! A cluster under [`Traffic`], whose status and plans are followed while a benchmark adds or kills daemons.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use haystack_client::{AdminReply, AdminRequest, AdminTarget, Connection, Error, NodeId, Status};
use haystack_wire::message::admin::ClusterEvent;
use haystack_wire::message::plan::{PlanId, Plans, Purpose};

use crate::daemons::{Daemons, partitions};
use crate::traffic::Traffic;
use crate::{process, turns};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Times count from the start of the traffic.
pub(crate) struct Scenario<'a> {
    pub(crate) traffic: Traffic,
    pub(crate) daemons: Daemons,
    pub(crate) status: Status,
    /// Every plan so far, with the time at which it was made.
    pub(crate) plans: BTreeMap<PlanId, (Duration, Purpose)>,
    /// The last time at which a plan was open, or the coordinator could not be asked.
    pub(crate) busy_at: Duration,
    open: Plans,
    connection: Connection,
    /// The number of the next event to fetch from each node.
    cursors: BTreeMap<NodeId, u64>,
    progress_at: Duration,
    over: &'a AtomicBool,
}

impl<'a> Scenario<'a> {
    pub(crate) fn new(daemons: Daemons, traffic: Traffic, over: &'a AtomicBool) -> Result<Self, String> {
        let mut connection = daemons.connect()?;
        let status = connection.status().map_err(|error| format!("asking for the status: {error}"))?;
        connection.set_timeout(4 * POLL_INTERVAL);
        Ok(Self {
            traffic,
            daemons,
            status,
            plans: BTreeMap::new(),
            busy_at: Duration::ZERO,
            open: Plans::default(),
            connection,
            cursors: BTreeMap::new(),
            progress_at: Duration::ZERO,
            over,
        })
    }

    /// Follows the cluster until `is_done` holds. Returns false if `limit` passes first.
    pub(crate) fn until(
        &mut self,
        limit: Duration,
        mut is_done: impl FnMut(&Self) -> bool,
    ) -> Result<bool, String> {
        let deadline = self.traffic.elapsed().saturating_add(limit);
        while !is_done(self) {
            if self.traffic.elapsed() >= deadline {
                return Ok(false);
            }
            process::pause(POLL_INTERVAL);
            turns::check(self.over)?;
            self.daemons.check()?;
            self.traffic.check()?;
            match self.poll() {
                Ok(true) => {}
                Ok(false) => self.busy_at = self.traffic.elapsed(),
                Err(error) => {
                    self.traffic.log(&format!("cannot observe the cluster: {error}"));
                    self.busy_at = self.traffic.elapsed();
                }
            }
            if self.traffic.elapsed() >= self.progress_at + PROGRESS_INTERVAL {
                self.log_progress();
            }
        }
        Ok(true)
    }

    /// Follows the cluster for this long.
    pub(crate) fn wait(&mut self, duration: Duration) -> Result<(), String> {
        self.until(duration, |_| false).map(drop)
    }

    /// Follows the cluster until the clients have inserted this many records.
    pub(crate) fn fill(&mut self, records: u64, limit: Duration) -> Result<(), String> {
        let is_filled = self.until(limit, |scenario| scenario.traffic.inserted() >= records)?;
        if is_filled {
            Ok(())
        } else {
            Err(format!("storing {records} records took over {limit:?}; raise --timeout"))
        }
    }

    /// Updates the status and the plans. Returns whether the coordinator confirms that no plan is open or new.
    fn poll(&mut self) -> Result<bool, Error> {
        self.status = self.connection.status()?;
        let Some((node, addr)) = self.coordinator() else { return Ok(false) };
        let (target, known) = (AdminTarget::Address(addr), self.plans.len());
        // The event log also has the plans that began and ended between two polls.
        let cursor = self.cursors.entry(node).or_default();
        for record in self.connection.events_of(target, *cursor)? {
            *cursor = record.number + 1;
            match record.event {
                ClusterEvent::Planned { plan, group, purpose, .. } => {
                    self.plans.entry(plan).or_insert_with(|| {
                        self.traffic.log(&format!("plan {plan}: {purpose:?} of group {group}"));
                        (self.traffic.elapsed().saturating_sub(Duration::from_millis(record.age_ms)), purpose)
                    });
                }
                ClusterEvent::Done { plan, .. } => self.traffic.log(&format!("plan {plan} is done")),
                ClusterEvent::Aborted { plan, .. } => self.traffic.log(&format!("plan {plan} is aborted")),
                _ => {}
            }
        }
        let AdminReply::Plans(open) = self.connection.admin(target, AdminRequest::Plans)? else {
            return Ok(false);
        };
        self.open = open;
        Ok(self.open.plans.is_empty() && self.plans.len() == known)
    }

    /// The coordinator, if it is reachable.
    pub(crate) fn coordinator(&self) -> Option<(NodeId, SocketAddr)> {
        let id = self.status.coordinator?.node;
        self.status.nodes.iter().find(|node| node.up && node.node == Some(id)).map(|node| (id, node.addr))
    }

    /// The MB that each reachable node stores, by the node's name.
    pub(crate) fn stored(&self) -> BTreeMap<&str, f64> {
        let megabytes = |node| {
            let replicas = partitions(&self.status).flat_map(|group| &group.replicas);
            let reports =
                replicas.filter(|replica| Some(replica.node) == node).filter_map(|replica| replica.report);
            reports.map(|report| report.bytes).sum::<u64>() as f64 / 1e6
        };
        self.status
            .nodes
            .iter()
            .filter(|node| node.up)
            .map(|node| (&*node.name, megabytes(node.node)))
            .collect()
    }

    fn log_progress(&mut self) {
        self.progress_at = self.traffic.elapsed();
        let (count, stored) = (partitions(&self.status).count(), self.stored());
        let mut text =
            format!("{}; {count} partitions; MB per node {:.0?}", self.traffic.summary(), stored.values());
        for open in &self.open.plans {
            text += &format!("; plan {} at {}/{} MiB", open.plan.id, open.copied >> 20, open.total >> 20);
        }
        if !self.open.held_up.is_empty() {
            text += &format!("; {}", self.open.held_up);
        }
        self.traffic.log(&text);
    }
}
