//! The end of seeds that lost majorities for good: an administrator lets the groups go on with what is left of them.
//!
//! What was promised is over then, and so are the checks that hold a cluster to one history. Others take their place: a
//! group has what its best survivor had, no more and no less; and no session of the old history writes in the new one.

use bytes::Bytes;
use haystack_client::Error;
use haystack_client::core::{AdminTarget, Answer, Client, Completion, OpId, Operation};
use haystack_core::group::{Group, Machine};
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{GroupId, HistoryId, LogIndex, NodeId};
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::client::{Command, Write};
use haystack_wire::rng::Rng;

use crate::check::linear::Action;
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::history::Status;
use crate::scenario::{MILLIS, SECONDS};
use crate::value;

/// Time that each question has.
const PATIENCE: u64 = 10 * SECONDS;
/// How often a daemon that refuses is told to go on.
const TRIES: u32 = 5;
/// Between two looks at whether it is answered.
const STEP: u64 = 20 * MILLIS;
/// Positions of a new history begin above this one.
const FORKED: LogIndex = LogIndex(1 << 40);

/// A group that lost its majority, and who has most of it.
#[derive(Debug)]
struct Lost {
    group: GroupId,
    history: HistoryId,
    heir: NodeId,
    /// Keys with what they may hold: one thing, or several where the log goes on beyond what is applied.
    left: Vec<(Bytes, Vec<Option<Bytes>>)>,
}

impl Cluster {
    /// Lets all groups that are lost go on, and holds them to what is promised then.
    pub(crate) fn recover_lost(&mut self) -> Check {
        let lost = self.lost();
        if lost.is_empty() {
            return Ok(());
        }
        self.unjudged = true;
        let (auditor, now) = (self.auditor(), self.queue.now());
        let contacts = self.daemons().map(|at| self.hosts[at].home).collect();
        let rng = Rng::from_u64(self.dice.u64());
        let core = self.new_client(contacts, self.hosts[auditor].clock.at(now), rng);
        let Some(actor) = self.hosts[auditor].actor_mut() else { return Ok(()) };
        actor.core = core;
        let mut recovered = Vec::new();
        for lost in lost {
            let mut done = false;
            for _ in 0..TRIES {
                let request = AdminRequest::Recover { group: lost.group, history: lost.history };
                let told = self.ask(auditor, |core, now, due| {
                    core.submit_admin(now, AdminTarget::Node(lost.heir), request, due)
                })?;
                done = matches!(&told.outcome, Ok(Answer::Admin(reply)) if matches!(**reply, AdminReply::Done(_)));
                if done {
                    break;
                }
                // The heir may take some that have just died for alive.
                self.run(self.queue.now() + SECONDS)?;
            }
            self.coverage.add("recovery", if done { "done" } else { "refused" }, 1);
            if done && lost.group != GroupId::DIRECTORY {
                recovered.push(lost);
            }
        }
        // Clients learn of the new histories from the directory, which may be the last that goes on.
        for lost in recovered {
            self.has_what_was_left(&lost)?;
            self.begins_new_sessions(&lost)?;
        }
        Ok(())
    }

    /// The groups without a majority, in the order and with the survivors that an administrator chooses.
    fn lost(&self) -> Vec<Lost> {
        let lively = self.lively();
        let parts = self.parts().into_iter().filter(|part| !lively.contains_key(&part.group));
        let lost = parts.filter_map(|part| {
            let survivors = self.nodes().filter_map(|(at, node)| {
                let group = self.replica(at, part.group)?;
                let is_fit = group.votes() && part.replicas.contains(&node.id()) && self.will_stay(node.id());
                is_fit.then_some((group, node.id()))
            });
            let (best, heir) = survivors.max_by_key(|(group, _)| {
                let log = group.broadcast();
                (group.history(), group.view(), log.accepted_round(), log.len())
            })?;
            let keys = (0..).zip(&self.record.keys);
            let own = keys.filter(|(_, key)| self.record.canons.group_of(key.as_bytes()) == Some(part.group));
            let left = own.map(|(number, key)| {
                let key = Bytes::copy_from_slice(key.as_bytes());
                let left = contents(best, &key).into_iter().chain(self.under_way(number)).collect();
                (key, left)
            });
            let left = left.collect();
            Some(Lost { group: part.group, history: best.history(), heir, left })
        });
        lost.chain(self.lost_directory()).collect()
    }

    /// Whether a process that runs is neither about to stop nor given up by the others, as for a copy of its state directory.
    fn will_stay(&self, node: NodeId) -> bool {
        let is_given_up = self.released.contains(&node) || self.record.canons.directory().is_gone(node);
        !self.dead.contains(&node) && !is_given_up
    }

    /// The directory, if nobody has a replica of it: any daemon that was admitted goes on with the map that it holds.
    fn lost_directory(&self) -> Option<Lost> {
        let group = GroupId::DIRECTORY;
        let is_left = self.nodes().any(|(at, _)| self.replica(at, group).is_some_and(Group::votes));
        let admitted = self.nodes().filter_map(|(_, node)| {
            let map = node.map()?;
            let is_member = map.record(node.id()).is_some() && self.will_stay(node.id());
            is_member.then_some((node.id(), map.history))
        });
        let (heir, history) = admitted.min().filter(|_| !is_left)?;
        Some(Lost { group, history, heir, left: Vec::new() })
    }

    /// What clients still want to write: they may get that done as soon as somebody serves them.
    fn under_way(&self, key: u32) -> impl Iterator<Item = Option<Bytes>> {
        let open =
            self.record.history.ops.iter().filter(move |op| op.key == key && op.status == Status::Pending);
        open.filter_map(|op| match op.action {
            Action::Get => None,
            Action::Delete => Some(None),
            Action::Put(new) | Action::Cas { new, .. } => Some(Some(value::encode(new, op.length))),
        })
    }

    /// Asks something of a client, and waits for what it is told.
    pub(crate) fn ask(
        &mut self,
        at: usize,
        ask: impl FnOnce(&mut Client, Instant, Instant) -> Result<OpId, Error>,
    ) -> Result<Completion, Violation> {
        let (now, clock) = (self.queue.now(), self.hosts[at].clock);
        let asked = self.hosts[at]
            .client_mut()
            .and_then(|core| ask(core, clock.at(now), clock.at(now + PATIENCE)).ok());
        self.schedule_turn(at);
        while self.queue.now() <= now + PATIENCE + SECONDS {
            self.run(self.queue.now() + STEP)?;
            let Some(core) = self.hosts[at].client_mut() else { continue };
            while let Some(told) = core.poll_completion() {
                if Some(told.op) == asked {
                    return Ok(told);
                }
            }
        }
        Err(Violation::new(
            crate::check::Property::Live,
            format!("a client is told nothing: {}", self.scene()),
        ))
    }

    fn has_what_was_left(&mut self, lost: &Lost) -> Check {
        for (key, left) in &lost.left {
            let told = self
                .ask(self.auditor(), |core, now, due| core.submit(now, Operation::get(key.clone()), due))?;
            let Ok(Answer::Read { found, .. }) = &told.outcome else {
                ensure!(false, Live, "group {} was recovered, and a read told {told:?}", lost.group);
                continue;
            };
            let found = found.as_ref().map(|found| found.value.clone());
            ensure!(
                left.contains(&found),
                Linearizable,
                "group {} was recovered with {left:?} under {key:?}, and has {found:?}",
                lost.group
            );
        }
        Ok(())
    }

    /// Clients that wrote in the old history are told so, or begin anew.
    fn begins_new_sessions(&mut self, lost: &Lost) -> Check {
        let Some((key, _)) = lost.left.first() else { return Ok(()) };
        let clients: Vec<usize> = self.clients().filter(|at| self.hosts[*at].actor().is_some()).collect();
        for at in clients {
            let value = value::encode(self.record.history.next_value(), 8);
            let write = || Operation::put(key.clone(), value.clone());
            let mut told = self.ask(at, |core, now, due| core.submit(now, write(), due))?;
            if matches!(told.outcome, Err(Error::HistoryForked { .. })) {
                self.coverage.add("recovery", "told_forked", 1);
                told = self.ask(at, |core, now, due| core.submit(now, write(), due))?;
            }
            // It wrote in the new history what it still had to write, and nothing since.
            let is_new = told.session.is_some_and(|(session, _)| session.index >= FORKED);
            if is_new && matches!(told.outcome, Err(Error::SessionExpired { maybe_applied: false, .. })) {
                told = self.ask(at, |core, now, due| core.submit(now, write(), due))?;
            }
            let session = told.session.map(|(session, _)| session.index);
            ensure!(
                matches!(told.outcome, Ok(Answer::Applied { .. })) && session >= Some(FORKED),
                Definite,
                "{} wrote to the recovered group {} and was told {told:?}",
                self.hosts[at].name,
                lost.group
            );
        }
        Ok(())
    }
}

/// What a key may hold once all that a replica has counts as decided.
fn contents(group: &Group, key: &Bytes) -> Vec<Option<Bytes>> {
    let Machine::Data(store) = group.machine() else { return Vec::new() };
    let log = group.broadcast();
    let mut contents = vec![store.get(key).map(|found| found.value)];
    for entry in (log.applied().0..log.len().0).filter_map(|index| log.entry(LogIndex(index))) {
        match decode_whole::<Command>(&entry.copied().body, "command") {
            Ok(Command::Write { write: Write::Delete { key: written }, .. }) if written == *key => {
                contents.push(None);
            }
            Ok(Command::Write {
                write: Write::Put { key: written, value } | Write::Cas { key: written, value, .. },
                ..
            }) if written == *key => contents.push(Some(value)),
            _ => {}
        }
    }
    contents
}
