//! Administrators: clients that give orders at any moment, and are held to what they are told came of them.

use std::collections::BTreeSet;

use haystack_client::core::{AdminTarget, Answer, Client, OpId};
use haystack_core::directory::machine::{DirectoryCommand, Proposal};
use haystack_kit::{Dice, Ppm};
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::directory::{NodeState, PartitionMap};
use haystack_wire::message::plan::{Order, Settings};

use crate::actor::Record;
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::host::Clock;
use crate::scenario::SECONDS;

/// How long an administrator waits for an answer: a little more than the daemons do.
const PATIENCE: u64 = 8 * SECONDS;
/// Partitions are not divided beyond so many, as every one more makes the run slower.
const PARTITIONS_MOST: usize = 20;

/// What administrators do.
#[derive(Clone, Debug, Default)]
pub(crate) struct Habits {
    /// How many there are.
    pub(crate) administrators: usize,
    /// Nanoseconds between two orders of one of them, on average.
    pub(crate) think: u64,
    /// Weights of the [`Deed`]s.
    pub(crate) deeds: [u32; Deed::ALL.len()],
    /// Share of orders of which only the plans are asked for.
    pub(crate) dry: Ppm,
    /// Whether a scenario sends their requests and reads the replies instead.
    pub(crate) is_scripted: bool,
}

/// What an administrator may want.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Deed {
    Drain,
    Keep,
    Remove,
    Replace,
    Rebalance,
    Degree,
    Split,
    Lead,
    Abort,
    Set,
    /// Stops a node that has given everything away.
    Retire,
}

impl Deed {
    pub(crate) const ALL: [Self; 11] = [
        Self::Drain,
        Self::Keep,
        Self::Remove,
        Self::Replace,
        Self::Rebalance,
        Self::Degree,
        Self::Split,
        Self::Lead,
        Self::Abort,
        Self::Set,
        Self::Retire,
    ];
}

/// The name of an order in reports.
const fn name(order: &Order) -> &'static str {
    match order {
        Order::Drain { .. } => "drain",
        Order::Keep { .. } => "keep",
        Order::Remove { .. } => "remove",
        Order::Replace { .. } => "replace",
        Order::Rebalance => "rebalance",
        Order::Degree { .. } => "degree",
        Order::Split { .. } => "split",
        Order::Lead { .. } => "lead",
        Order::Abort { .. } => "abort",
        Order::Set(_) => "set",
    }
}

/// An order under way.
#[derive(Clone, Debug)]
struct Asked {
    id: OpId,
    order: Order,
    dry: bool,
    /// Commands that the directory had carried out before.
    since: usize,
}

/// An administrator.
pub(crate) struct Administrator {
    pub(crate) core: Client,
    dice: Dice,
    habits: Habits,
    asked: Option<Asked>,
    wakes: u64,
    /// Whether it is hurried: its next order comes in the middle of a change.
    hurried: bool,
    /// Whether it orders by itself.
    pub(crate) active: bool,
    /// A node that it wants stopped now.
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
        Self { core, dice, habits, asked: None, wakes, hurried: false, active: true, retires: None }
    }

    /// When it does something next, if nothing happens before.
    pub(crate) const fn wakes(&self) -> u64 {
        if self.active && self.asked.is_none() && !self.habits.is_scripted { self.wakes } else { u64::MAX }
    }

    /// It orders something at once, unless it waits for an answer.
    pub(crate) const fn hurry(&mut self, now: u64) {
        if self.active && self.asked.is_none() {
            (self.wakes, self.hurried) = (now, true);
        }
    }

    /// Whether it has just ordered something because it was hurried.
    pub(crate) const fn has_meddled(&mut self) -> bool {
        let meddled = self.hurried && self.asked.is_some();
        self.hurried = false;
        meddled
    }

    /// Orders something if it is time.
    pub(crate) fn begin(&mut self, now: u64, clock: Clock, record: &Record, dead: &BTreeSet<NodeId>) {
        if self.wakes() > now {
            return;
        }
        self.wakes = now + self.dice.wait(self.habits.think);
        let Some(order) = self.draw(record, dead) else { return };
        let dry = self.dice.chance(self.habits.dry);
        let request = AdminRequest::Order { order: order.clone(), dry };
        let due = clock.at(now + PATIENCE);
        if let Ok(id) = self.core.submit_admin(clock.at(now), AdminTarget::Any, request, due) {
            self.asked = Some(Asked { id, order, dry, since: record.canons.commands().len() });
        }
    }

    fn draw(&mut self, record: &Record, dead: &BTreeSet<NodeId>) -> Option<Order> {
        let map = self.core.map()?.clone();
        let deed = Deed::ALL[self.dice.weighted(&self.habits.deeds)?];
        let dice = &mut self.dice;
        let mut node = |fits: &dyn Fn(NodeId, NodeState) -> bool| {
            let rows = map.nodes.iter().filter(|row| fits(row.info.node, row.state));
            dice.pick(&rows.map(|row| row.info.node).collect::<Vec<_>>())
        };
        let up = |_, state| state == NodeState::Up;
        let draining = |_, state| state == NodeState::Draining;
        Some(match deed {
            Deed::Drain => Order::Drain { node: node(&up)? },
            Deed::Keep => Order::Keep { node: node(&draining)? },
            Deed::Replace => Order::Replace { old: node(&up)?, new: node(&up)? },
            Deed::Remove => Order::Remove {
                node: node(&|node, state| dead.contains(&node) && state != NodeState::Gone)?,
                accept_data_loss: false,
            },
            Deed::Retire => {
                self.retires = node(&|node, state| draining(node, state) && !names(&map, node));
                return None;
            }
            Deed::Rebalance => Order::Rebalance,
            Deed::Degree => Order::Degree { degree: dice.pick(&[1, 2, 3, 3, 3, 3, 4, 5, 5])? },
            Deed::Split if map.partitions.len() >= PARTITIONS_MOST => return None,
            Deed::Split => Order::Split { group: group(dice, &map)? },
            Deed::Lead => {
                let group = group(dice, &map)?;
                Order::Lead { group, node: dice.pick(map.replicas_of(group)?)? }
            }
            Deed::Abort => {
                let plans = record.canons.directory().plans().values();
                Order::Abort { plan: dice.pick(&plans.map(|plan| plan.id).collect::<Vec<_>>())? }
            }
            Deed::Set => Order::Set(settings(dice, &map)),
        })
    }

    /// Takes what it is told.
    pub(crate) fn end(&mut self, who: &str, record: &mut Record) -> Check {
        while !self.habits.is_scripted
            && let Some(completion) = self.core.poll_completion()
        {
            let Some(asked) = self.asked.take_if(|asked| asked.id == completion.op) else {
                ensure!(false, Integrity, "{who} got an answer that it did not wait for, or got twice");
                return Ok(());
            };
            let part = match completion.outcome {
                Ok(Answer::Admin(reply)) => match *reply {
                    AdminReply::Done(word) => {
                        let carried_out = &record.canons.commands()[asked.since..];
                        let done = carried_out.iter().any(|command| is_of(&asked.order, command));
                        let by_message = matches!(asked.order, Order::Lead { .. } | Order::Rebalance);
                        ensure!(
                            !asked.dry && (done || by_message),
                            Definite,
                            "{who} was told of {:?} that it is done, which it is not: {word}",
                            asked.order
                        );
                        "orders.done"
                    }
                    AdminReply::Refused(_) | AdminReply::Again(_) => "orders.refused",
                    AdminReply::Unknown(_) => "orders.unknown",
                    AdminReply::Plans(_) if asked.dry => "orders.foreseen",
                    other => {
                        ensure!(false, Integrity, "{who} ordered {:?} and was told {other:?}", asked.order);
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

impl Cluster {
    /// An administrator's turn, as a client's.
    pub(crate) fn admin_turn(
        &mut self,
        at: usize,
        admin: &mut Administrator,
    ) -> Result<(u64, Option<u64>), Violation> {
        let now = self.queue.now();
        let clock = self.hosts[at].clock;
        let local = clock.at(now);
        let mut datagrams = self.read(at, |from, bytes| admin.core.handle_datagram(local, from, bytes));
        if admin.core.poll_timeout().is_some_and(|due| due <= local) {
            admin.core.handle_timeout(local);
        }
        admin.end(&self.hosts[at].name, &mut self.record)?;
        admin.begin(now, clock, &self.record, &(&self.dead | &self.expendable));
        if admin.has_meddled() {
            self.hit(Fault::Meddle);
        }
        let core = &mut admin.core;
        datagrams +=
            self.write(at, now + self.scenario.cpu.turn, |buf| Some(core.poll_transmit(local, buf)?.to));
        let due = admin.core.poll_wakeup(local).map_or(u64::MAX, |due| clock.when(due));
        Ok((datagrams, Some(due.min(admin.wakes())).filter(|due| *due < u64::MAX)))
    }
}

/// Whether the map gives a node anything.
pub(crate) fn names(map: &PartitionMap, node: NodeId) -> bool {
    let partitions = map.partitions.iter().any(|part| part.replicas.contains(&node));
    partitions || map.directory.replicas.contains(&node)
}

fn group(dice: &mut Dice, map: &PartitionMap) -> Option<GroupId> {
    dice.pick(&map.partitions.iter().map(|part| part.group).collect::<Vec<_>>())
}

fn settings(dice: &mut Dice, map: &PartitionMap) -> Settings {
    let most = u64::from(map.degree / 2 + 1);
    Settings {
        // No more than what must answer anyway, so that whatever goes on takes writes.
        min_replicas_for_writes: dice.range(1, most) as u32,
        repair_after_ms: dice.coin().then(|| dice.magnitude(300, 8_000)),
        max_concurrent_repairs: dice.magnitude(1, 16) as u32,
        snapshot_rate: if dice.coin() { 0 } else { dice.magnitude(1 << 20, 64 << 20) },
        pause_repairs: dice.chance(150_000),
    }
}

/// Whether a command of the directory is what an order comes to.
fn is_of(order: &Order, command: &DirectoryCommand) -> bool {
    match (order, command) {
        (Order::Drain { node }, DirectoryCommand::Drain { node: drained, heir: None }) => node == drained,
        (Order::Keep { node }, DirectoryCommand::Keep { node: kept }) => node == kept,
        (Order::Remove { node, .. }, DirectoryCommand::Decide { node: gone, state: NodeState::Gone }) => {
            node == gone
        }
        (Order::Replace { old, new }, DirectoryCommand::Drain { node, heir: Some(heir) }) => {
            old == node && new == heir
        }
        (Order::Degree { degree }, DirectoryCommand::Degree { degree: decided }) => degree == decided,
        (Order::Split { group }, DirectoryCommand::Open(Proposal { group: divided, split, .. })) => {
            group == divided && split.is_some()
        }
        (Order::Abort { plan }, DirectoryCommand::Abort { plan: aborted }) => plan == aborted,
        (Order::Set(settings), DirectoryCommand::Set(decided)) => settings == decided,
        _ => false,
    }
}
