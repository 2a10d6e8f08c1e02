//! Administrators: clients that send random admin requests and check the replies against the directory's log.

pub(crate) mod leases;
mod sender;

use std::collections::BTreeSet;
use std::time::Duration;

use haystack_client::core::data::Request;
use haystack_client::core::{AdminTarget, Answer, Client, OpId};
use haystack_core::directory::machine::{DirectoryCommand, Proposal};
use haystack_kit::Dice;
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::level::Level;
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::directory::{NodeState, PartitionMap};
use haystack_wire::message::maintenance::Maintenance;
use haystack_wire::message::plan::{Order, PlanId, Settings};
use haystack_wire::message::shared::{Change, UserEntry};
use haystack_wire::unlisted_variant;

use crate::actor::Record;
use crate::check::journal::Moment;
use crate::check::references::names;
use crate::check::{Check, ensure};
use crate::clock::Clock;
use crate::scenario::admins::{AdminAction, Habits};
use leases::LeaseChanger;
use sender::Sender;

/// Administrators stop splitting at this many partitions, because each one slows the run down.
const PARTITIONS_MAX: usize = 20;

/// The name of a request in the coverage table.
const fn name(order: &Order) -> &'static str {
    match order {
        Order::Drain { .. } | Order::Leave { .. } => "drain",
        Order::Keep { .. } => "keep",
        Order::Remove { .. } => "remove",
        Order::Replace { .. } => "replace",
        Order::Rebalance => "rebalance",
        Order::Degree { .. } => "degree",
        Order::Split { .. } => "split",
        Order::Lead { .. } => "lead",
        Order::Abort { .. } => "abort",
        Order::Set(_) => "set",
        _ => unlisted_variant(),
    }
}

/// An admin request that awaits its reply.
#[derive(Clone, Debug)]
struct PendingRequest {
    id: OpId,
    order: Order,
    dry: bool,
    /// The number of commands that the directory had applied when the request was sent.
    since: usize,
    /// The plan that had been opened last.
    latest_plan: PlanId,
    /// The key of the order in the journal, if it is there.
    sent: Option<Moment>,
}

pub(crate) struct Administrator {
    pub(crate) core: Client,
    dice: Dice,
    habits: Habits,
    pub(crate) sender: Sender,
    asked: Option<PendingRequest>,
    /// The order that takes back the last one, if that is to be done.
    reversal: Option<Order>,
    wakes: u64,
    leases: Option<LeaseChanger>,
    /// The pending request of a phase, such as one to raise the feature level.
    scripted: Option<OpId>,
    /// Whether the next request was brought forward to coincide with a reconfiguration.
    hurried: bool,
    /// Whether the administrator still sends random requests.
    pub(crate) active: bool,
    /// A drained node that the simulator should stop after this loop iteration.
    pub(crate) retires: Option<NodeId>,
}

impl std::fmt::Debug for Administrator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Administrator").field("asked", &self.asked).finish_non_exhaustive()
    }
}

impl Administrator {
    pub(crate) fn new(core: Client, habits: Habits, mut dice: Dice, now: u64) -> Self {
        let wakes = now + dice.wait(habits.think);
        let leases = habits.lease_think.map(|think| LeaseChanger::new(think, dice.fork(), now));
        let sender = Sender::new(habits.is_hasty.then(|| dice.fork()));
        Self {
            core,
            dice,
            habits,
            sender,
            asked: None,
            reversal: None,
            wakes,
            leases,
            scripted: None,
            hurried: false,
            active: true,
            retires: None,
        }
    }

    /// The time of the next request, or `u64::MAX` if none is planned.
    pub(crate) fn wakes(&self) -> u64 {
        let change = self.leases.as_ref().filter(|_| self.active).and_then(LeaseChanger::wakes);
        self.next_order().min(change.unwrap_or(u64::MAX))
    }

    const fn next_order(&self) -> u64 {
        let is_random = self.habits.gives_orders() && !self.habits.is_scripted;
        if self.active && self.asked.is_none() && is_random { self.wakes } else { u64::MAX }
    }

    /// Makes the next request due now, unless one is pending.
    pub(crate) const fn hurry(&mut self, now: u64) {
        if self.active && self.asked.is_none() {
            self.wakes = now;
            self.hurried = true;
        }
    }

    /// Whether [`Self::hurry`] has just caused a request. Resets the flag.
    pub(crate) const fn has_meddled(&mut self) -> bool {
        let meddled = self.hurried && self.asked.is_some();
        self.hurried = false;
        meddled
    }

    /// Asks for the latest feature level, unless a scripted request is pending.
    pub(crate) fn finalize_upgrade(&mut self, now: Instant) {
        if self.scripted.is_none() {
            let raise = Maintenance::RaiseLevel { level: Level::LATEST.number() };
            self.scripted = self
                .core
                .submit(now, Request::admin(AdminTarget::Any, raise), now + Duration::from_secs(1))
                .ok();
        }
    }

    /// Asks for these preferred zones, unless a scripted request is pending.
    pub(crate) fn prefer_zones(&mut self, now: Instant, zones: Vec<String>) {
        self.configure(now, Change::PreferredZones(zones));
    }

    /// Asks to add a user, unless a scripted request is pending.
    pub(crate) fn add_user(&mut self, now: Instant, new: UserEntry) {
        self.configure(now, Change::User { name: new.user.name.clone(), expected: None, new: Some(new) });
    }

    /// Asks to split a partition, unless a scripted request is pending.
    pub(crate) fn split(&mut self, now: Instant, group: GroupId) {
        if self.scripted.is_none() {
            let order = AdminRequest::Order { order: Order::Split { group }, dry: false };
            let request = Request::admin(AdminTarget::Any, order);
            self.scripted = self.core.submit(now, request, now + Duration::from_secs(1)).ok();
        }
    }

    fn configure(&mut self, now: Instant, change: Change) {
        if self.scripted.is_none() {
            let request = Request::admin(AdminTarget::Any, change);
            self.scripted = self.core.submit(now, request, now + Duration::from_secs(1)).ok();
        }
    }

    /// Sends a random request if one is due.
    pub(crate) fn begin(&mut self, now: u64, clock: Clock, record: &mut Record, dead: &BTreeSet<NodeId>) {
        if let Some(leases) = self.leases.as_mut().filter(|_| self.active) {
            leases.begin(now, clock, &mut self.core, &mut self.sender, record);
        }
        if self.next_order() > now {
            return;
        }
        self.wakes = now + self.dice.wait(self.habits.think);
        let is_reversal = self.reversal.is_some();
        let Some(order) = self.take_reversal(record).or_else(|| self.draw(record, dead)) else { return };
        let dry = self.dice.chance(self.habits.dry);
        let request = AdminRequest::Order { order: order.clone(), dry };
        if let Some(id) = self.sender.send(&mut self.core, now, clock, request.into(), is_reversal) {
            *record.orders.entry(("orders.sent", name(&order))).or_default() += 1;
            let since = record.references.commands().len();
            let latest_plan = record.references.orders.latest();
            let sent = if dry { None } else { record.journal.note_order(&order) };
            if let Some(reversal) = record.references.map().and_then(|map| opposite(&order, map))
                && let Some(due) = self.sender.reversal_time(now)
            {
                self.reversal = Some(reversal);
                self.wakes = due;
            }
            self.asked = Some(PendingRequest { id, order, dry, since, latest_plan, sent });
        }
    }

    /// The order that takes back the last one, or else aborts a plan that the last one may have caused.
    fn take_reversal(&mut self, record: &Record) -> Option<Order> {
        let reversal = self.reversal.take()?;
        Some(abort(&mut self.dice, record).filter(|_| self.dice.chance(300_000)).unwrap_or(reversal))
    }

    fn draw(&mut self, record: &Record, dead: &BTreeSet<NodeId>) -> Option<Order> {
        let map = self.core.map()?.clone();
        let action = AdminAction::ALL[self.dice.weighted(&self.habits.actions)?];
        let dice = &mut self.dice;
        let mut node = |fits: &dyn Fn(NodeId, NodeState) -> bool| {
            let rows = map.nodes.iter().filter(|row| fits(row.info.node, row.state));
            dice.pick(&rows.map(|row| row.info.node).collect::<Vec<_>>())
        };
        let up = |_, state| state == NodeState::Up;
        let draining = |_, state| state == NodeState::Draining;
        Some(match action {
            AdminAction::Drain => Order::Drain { node: node(&up)? },
            AdminAction::Keep => Order::Keep { node: node(&draining)? },
            AdminAction::Replace => Order::Replace { old: node(&up)?, new: node(&up)? },
            AdminAction::Remove => Order::Remove {
                node: node(&|node, state| dead.contains(&node) && state != NodeState::Gone)?,
                accept_data_loss: false,
            },
            AdminAction::Retire => {
                let is_hasty = self.habits.is_hasty;
                self.retires = node(&|node, state| draining(node, state) && (is_hasty || !names(&map, node)));
                return None;
            }
            AdminAction::Rebalance => Order::Rebalance,
            AdminAction::Degree => Order::Degree { degree: dice.pick(&[1, 2, 3, 3, 3, 3, 4, 5, 5])? },
            AdminAction::Split if map.partitions.len() >= PARTITIONS_MAX => return None,
            AdminAction::Split => Order::Split { group: group(dice, &map)? },
            AdminAction::Lead => {
                let group = group(dice, &map)?;
                Order::Lead { group, node: dice.pick(map.replicas_of(group)?)? }
            }
            AdminAction::Abort => abort(dice, record)?,
            AdminAction::Set => Order::Set(settings(dice, &map)),
        })
    }

    /// Checks and counts the replies that have arrived.
    pub(crate) fn end(&mut self, who: &str, record: &mut Record) -> Check {
        while !self.habits.is_scripted
            && let Some(completion) = self.core.poll_completion()
        {
            if self.scripted.take_if(|id| *id == completion.op).is_some() {
                continue;
            }
            if let Some(check) = self.leases.as_mut().and_then(|leases| leases.end(who, &completion, record))
            {
                check?;
                continue;
            }
            let Some(asked) = self.asked.take_if(|asked| asked.id == completion.op) else {
                ensure!(false, Integrity, "{who} got an unexpected or duplicate answer");
                return Ok(());
            };
            if let Some(sent) = asked.sent {
                record.journal.end(sent, &completion, record.references.directory())?;
            }
            let part = match completion.outcome {
                Ok(Answer::Admin(reply)) => match *reply {
                    AdminReply::Done(word) => {
                        let carried_out = &record.references.commands()[asked.since..];
                        let done = carried_out.iter().any(|command| is_of(&asked.order, command));
                        let by_message = matches!(
                            asked.order,
                            Order::Lead { .. } | Order::Rebalance | Order::Abort { .. }
                        );
                        ensure!(
                            !asked.dry && (done || by_message),
                            Definite,
                            "{who} got Done for {:?}, which was not applied: {word}",
                            asked.order
                        );
                        record.references.orders.check_done(&asked.order, asked.latest_plan)?;
                        "orders.done"
                    }
                    AdminReply::Refused(_) | AdminReply::Again(_) => "orders.refused",
                    AdminReply::Unknown(_) => "orders.unknown",
                    AdminReply::Plans(_) if asked.dry => "orders.foreseen",
                    other => {
                        ensure!(false, Integrity, "{who} requested {:?} and got {other:?}", asked.order);
                        return Ok(());
                    }
                },
                Ok(_) | Err(_) => "orders.unanswered",
            };
            *record.orders.entry((part, name(&asked.order))).or_default() += 1;
        }
        Ok(())
    }
}

/// The order that takes back `order`, which is given while the cluster has this map.
const fn opposite(order: &Order, map: &PartitionMap) -> Option<Order> {
    match *order {
        Order::Drain { node } | Order::Replace { old: node, .. } => Some(Order::Keep { node }),
        Order::Keep { node } => Some(Order::Drain { node }),
        Order::Degree { .. } => Some(Order::Degree { degree: map.degree }),
        Order::Set(_) => Some(Order::Set(map.settings)),
        _ => None,
    }
}

fn abort(dice: &mut Dice, record: &Record) -> Option<Order> {
    let plans = record.references.directory().plans().values();
    Some(Order::Abort { plan: dice.pick(&plans.map(|plan| plan.id).collect::<Vec<_>>())? })
}

fn group(dice: &mut Dice, map: &PartitionMap) -> Option<GroupId> {
    dice.pick(&map.partitions.iter().map(|part| part.group).collect::<Vec<_>>())
}

fn settings(dice: &mut Dice, map: &PartitionMap) -> Settings {
    let most = u64::from(map.degree / 2 + 1);
    Settings {
        // At most a majority, so that every group with a quorum accepts writes.
        min_replicas_for_writes: dice.range(1, most) as u32,
        repair_after_ms: dice.coin().then(|| dice.magnitude(300, 8_000)),
        max_concurrent_repairs: dice.magnitude(1, 16) as u32,
        snapshot_rate: if dice.coin() { 0 } else { dice.magnitude(1 << 20, 64 << 20) },
        pause_repairs: dice.chance(150_000),
    }
}

/// Whether `command` is the directory command that implements `order`.
fn is_of(order: &Order, command: &DirectoryCommand) -> bool {
    match (order, command) {
        (
            Order::Drain { node },
            DirectoryCommand::Drain { node: drained, heir: None }
            | DirectoryCommand::DrainUntilKept { node: drained, heir: None },
        ) => node == drained,
        (Order::Keep { node }, DirectoryCommand::Keep { node: kept }) => node == kept,
        (Order::Remove { node, .. }, DirectoryCommand::Decide { node: gone, state: NodeState::Gone }) => {
            node == gone
        }
        (
            Order::Replace { old, new },
            DirectoryCommand::Drain { node, heir: Some(heir) }
            | DirectoryCommand::DrainUntilKept { node, heir: Some(heir) },
        ) => old == node && new == heir,
        (Order::Degree { degree }, DirectoryCommand::Degree { degree: decided }) => degree == decided,
        (Order::Split { group }, DirectoryCommand::Open(Proposal { group: divided, split, .. })) => {
            group == divided && split.is_some()
        }
        (Order::Set(settings), DirectoryCommand::Set(decided)) => settings == decided,
        _ => false,
    }
}
