//! Orders of administrators: taken by any daemon, carried out by the coordinator, answered when they are decided.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::frame::Class;
use haystack_wire::ids::{GroupId, LogIndex, NodeId};
use haystack_wire::link::LinkId;
use haystack_wire::message::admin::{AdminReply, AdminRequest, ClusterEvent};
use haystack_wire::message::directory::Partition;
use haystack_wire::message::plan::{Order, Plans};
use haystack_wire::message::view::{GroupReport, ViewMessage};
use haystack_wire::message::{PeerMessage, ServerMessage};

use super::Node;
use super::timers::Source;
use crate::directory::coordinator::Health;
use crate::directory::machine::{Effect, News};
use crate::directory::orders::{Errand, errand};

/// Orders that wait at once for their end, and as many for the coordinator's answer (judgement: people give them).
const ORDERS_LIMIT: usize = 64;
/// How long an answer may take (judgement: deciding takes milliseconds, an election in between a second or two).
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// Who waits for an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asker {
    /// A client of this daemon, with the mark of its request.
    Client {
        /// The client's link.
        link: LinkId,
        /// The mark.
        id: u64,
    },
    /// Another daemon that does not coordinate, with its mark.
    Peer {
        /// The daemon's link.
        link: LinkId,
        /// The mark.
        mark: u64,
    },
    /// This node, which wants to leave.
    Itself,
}

/// An order whose command is proposed.
#[derive(Debug)]
struct Proposed {
    asker: Asker,
    since: Instant,
    /// The command: another one at its position means that this one is void.
    body: Bytes,
    done: String,
}

/// Orders that are under way.
#[derive(Debug, Default)]
pub(super) struct Orders {
    /// How many were sent on.
    marks: u64,
    sent: BTreeMap<u64, (Asker, Instant)>,
    proposed: BTreeMap<LogIndex, Proposed>,
}

impl Orders {
    fn next(&self) -> Option<Instant> {
        let since = self.sent.values().map(|(_, since)| *since);
        since.chain(self.proposed.values().map(|order| order.since)).min().map(|since| since + ANSWER_WITHIN)
    }
}

fn too_many() -> AdminReply {
    AdminReply::Again("too many orders are under way".to_owned())
}

impl Node {
    /// An order, or a question that only the coordinator can answer. One that was sent on is not sent on again.
    pub(super) fn on_order(&mut self, now: Instant, asker: Asker, request: &AdminRequest) {
        let coordinates =
            self.groups.get(&GroupId::DIRECTORY).is_some_and(|group| group.in_office().is_some());
        let reply = if coordinates {
            self.carry_out(now, asker, request)
        } else if let Asker::Client { .. } | Asker::Itself = asker {
            self.send_on(now, asker, request)
        } else {
            // It was taken for the coordinator, and is it no more.
            Some(self.no_coordinator(now))
        };
        if let Some(reply) = reply {
            self.answer_order(now, asker, reply);
        }
        self.timers.set(Source::Orders, self.orders.next());
    }

    /// What there is to answer at once.
    fn carry_out(&mut self, now: Instant, asker: Asker, request: &AdminRequest) -> Option<AdminReply> {
        let (_, directory) = self.groups.get(&GroupId::DIRECTORY)?.in_office()?;
        let (order, dry) = match request {
            AdminRequest::Order { order, dry } => (order, dry),
            AdminRequest::Settings => {
                let settings = directory.map().map(|map| AdminReply::Settings(map.settings));
                return settings.or_else(|| Some(self.no_coordinator(now)));
            }
            _ => return Some(AdminReply::Plans(self.office.plans(now, directory))),
        };
        let sightings = self.sightings(now, directory);
        let health: BTreeMap<NodeId, Health> =
            sightings.iter().map(|(node, sighting)| (*node, sighting.health)).collect();
        let errand = match errand(order, directory, &health) {
            Ok(errand) => errand,
            Err(why) => return Some(AdminReply::Refused(why)),
        };
        if *dry {
            let command = match &errand {
                Errand::Decide { command, .. } => Some(command),
                // Leaderships move without a plan.
                Errand::Lead { .. } if *order != Order::Rebalance => {
                    return Some(AdminReply::Plans(Plans::default()));
                }
                Errand::Lead { .. } => None,
                Errand::Wait(why) => return Some(AdminReply::Again(why.clone())),
            };
            return Some(match self.office.foresee(directory, &health, command) {
                Ok(plans) => AdminReply::Plans(plans),
                Err(void) => AdminReply::Refused(void.to_string()),
            });
        }
        if let Order::Abort { plan } = order {
            self.office.give_up(now, directory, *plan);
        }
        match errand {
            Errand::Decide { command, done } => {
                if self.orders.proposed.len() >= ORDERS_LIMIT {
                    return Some(too_many());
                }
                let index = self.groups.get_mut(&GroupId::DIRECTORY)?.propose_directory(&command);
                let Some(index) = index else { return Some(too_many()) };
                let proposed = Proposed { asker, since: now, body: command.to_bytes(), done };
                self.orders.proposed.insert(index, proposed);
                self.dirty.insert(GroupId::DIRECTORY);
                None
            }
            Errand::Lead { leaders, done } => {
                match order {
                    Order::Lead { group, .. } => self.office.pin_leader(*group),
                    _ => self.office.hurry(),
                }
                self.request_leaders(now, leaders);
                Some(AdminReply::Done(done))
            }
            Errand::Wait(why) => Some(AdminReply::Again(why)),
        }
    }

    pub(super) fn request_leaders(&mut self, now: Instant, leaders: Vec<(GroupId, NodeId)>) {
        for (group, node) in leaders {
            let replicas = self.map.as_ref().and_then(|map| map.replicas_of(group));
            let replicas = replicas.unwrap_or_default().to_vec();
            self.send_view(now, &replicas, ViewMessage::Lead { group, node });
        }
    }

    /// The directory has applied a command, perhaps one that somebody waits for.
    pub(super) fn on_directory_applied(
        &mut self,
        now: Instant,
        index: LogIndex,
        body: &Bytes,
        effect: Effect,
    ) {
        if effect.map || !effect.news.is_empty() {
            // The next step may follow from it: plans that are open are asked for, and others take their place.
            self.timers.set(Source::Office, Some(now));
        }
        for news in effect.news {
            self.tell(now, event(news));
        }
        let Some(order) = self.orders.proposed.remove(&index) else { return };
        let reply = match effect.verdict {
            _ if order.body != *body => {
                AdminReply::Again("the coordinator changed before that was decided".to_owned())
            }
            Ok(Some(plan)) => AdminReply::Done(format!("plan {plan}: {}", order.done)),
            Ok(None) => AdminReply::Done(order.done),
            Err(void) => AdminReply::Refused(void.to_string()),
        };
        self.answer_order(now, order.asker, reply);
        self.timers.set(Source::Orders, self.orders.next());
    }

    /// To the coordinator, if it answers.
    fn send_on(&mut self, now: Instant, asker: Asker, request: &AdminRequest) -> Option<AdminReply> {
        let coordinator = self.coordinator().map(|ballot| ballot.node);
        let coordinator = coordinator.filter(|node| *node != self.id() && self.answers(now, *node));
        let link = coordinator.and_then(|node| self.endpoint.link_to(node));
        let Some(link) = link else { return Some(self.no_coordinator(now)) };
        if self.orders.sent.len() >= ORDERS_LIMIT {
            return Some(too_many());
        }
        self.orders.marks += 1;
        let mark = self.orders.marks;
        let bytes = self.outbox.encode(&PeerMessage::Order { mark, request: request.clone() });
        if self.endpoint.send(now, link, Class::Client, bytes).is_err() {
            return Some(too_many());
        }
        self.orders.sent.insert(mark, (asker, now));
        None
    }

    /// The coordinator's answer to an order that was sent on.
    pub(super) fn on_ordered(&mut self, now: Instant, mark: u64, reply: AdminReply) {
        if let Some((asker, _)) = self.orders.sent.remove(&mark) {
            self.answer_order(now, asker, reply);
        }
        self.timers.set(Source::Orders, self.orders.next());
    }

    /// Whoever has waited too long is told so.
    pub(super) fn end_orders(&mut self, now: Instant) {
        let late = |since: &Instant| now.saturating_since(*since) >= ANSWER_WITHIN;
        let sent = self.orders.sent.extract_if(.., |_, (_, since)| late(since)).map(|(_, (asker, _))| asker);
        let proposed = self.orders.proposed.extract_if(.., |_, order| late(&order.since));
        let askers: Vec<Asker> = sent.chain(proposed.map(|(_, order)| order.asker)).collect();
        for asker in askers {
            let word = "the coordinator did not answer in time, and may still do what was asked: look at the plans and \
                        the status before you ask again";
            self.answer_order(now, asker, AdminReply::Unknown(word.to_owned()));
        }
        self.timers.set(Source::Orders, self.orders.next());
    }

    fn answer_order(&mut self, now: Instant, asker: Asker, reply: AdminReply) {
        match asker {
            Asker::Client { link, id } => self.send_server(link, &ServerMessage::Admin { id, reply }),
            Asker::Itself => self.on_leave_answered(reply),
            Asker::Peer { link, mark } => {
                let bytes = self.outbox.encode(&PeerMessage::Ordered { mark, reply });
                if self.endpoint.send(now, link, Class::Client, bytes).is_err() {
                    self.stats.drop_reply += 1;
                }
            }
        }
    }

    /// Why there is nobody to take orders, and what to do.
    pub(super) fn no_coordinator(&self, now: Instant) -> AdminReply {
        let Some(map) = &self.map else {
            return AdminReply::Refused(
                "the cluster has no partition map yet, and so no coordinator: the status says what it waits for"
                    .to_owned(),
            );
        };
        let replicas = &map.directory.replicas;
        let name =
            |node: &NodeId| map.record(*node).map_or_else(|| node.short(), |record| record.info.name.clone());
        let missing: Vec<String> =
            replicas.iter().filter(|node| !self.answers(now, **node)).map(name).collect();
        if 2 * missing.len() < replicas.len() {
            return AdminReply::Again("the coordinator is being elected".to_owned());
        }
        AdminReply::Refused(format!(
            "there is no coordinator: {} of the directory's {} replicas must answer, and {} cannot be reached from here. \
             Let them reach the others. If they have ended or were restarted, their replicas are gone: then `haystackctl \
             recover` shows what is left",
            replicas.len() / 2 + 1,
            replicas.len(),
            missing.join(", ")
        ))
    }

    /// A group's leader tells the coordinator how it stands.
    pub(super) fn on_group_report(&mut self, now: Instant, report: GroupReport) {
        if self.groups.get(&GroupId::DIRECTORY).is_some_and(|group| group.in_office().is_some()) {
            let known = self.map.as_ref().and_then(|map| map.partition(report.group));
            let same = |known: &Partition| (known.view, Some(known.slots())) == (report.view, report.slots);
            if !known.is_some_and(same) {
                // Clients of slots that were given away wait for the map, and other plans for the end of this one.
                self.timers.set(Source::Office, Some(now));
            }
            self.office.on_report(now, report);
        }
    }
}

fn event(news: News) -> ClusterEvent {
    match news {
        News::Opened(plan) => ClusterEvent::Planned {
            plan: plan.id,
            group: plan.group,
            purpose: plan.purpose,
            replicas: plan.replicas,
        },
        News::Done(plan) => ClusterEvent::Done { plan: plan.id, group: plan.group },
        News::Aborted(plan) => ClusterEvent::Aborted { plan: plan.id, group: plan.group },
    }
}
