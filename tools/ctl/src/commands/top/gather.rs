//! Asks all nodes at once for their activity, and has one replica of each partition measure its keys.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use haystack_client::core::data::{Answer, Control, Request};
use haystack_client::{AdminTarget, Connection, Error, GroupId, NodeId, NodeStatus, Refusal};
use haystack_status::View;
use haystack_wire::message::inspection::{Activity, Findings, KeySize, Question, RANKING_MAX};

const SILENT: &str = "did not answer";

/// The answers of all nodes.
#[derive(Debug, Default)]
pub(super) struct Gathered {
    /// The activity of each node and of each Redis port, with the node's name.
    pub(super) requests: Vec<(String, Activity)>,
    pub(super) commands: Vec<(String, Activity)>,
    /// The largest keys, largest first.
    pub(super) sizes: Vec<KeySize>,
    /// The names of the nodes whose answers are missing, each with the reason.
    pub(super) missing_nodes: BTreeMap<String, &'static str>,
    /// The partitions whose keys were not all measured.
    pub(super) missing_partitions: Vec<GroupId>,
}

/// The questions for one node. It gets one at a time, so that its other work continues between them.
struct Interview {
    name: String,
    via: AdminTarget,
    questions: VecDeque<Question>,
}

/// The daemon through which to ask a node, or why it cannot be asked.
fn route(view: &View, row: &NodeStatus) -> Result<AdminTarget, &'static str> {
    if !row.up {
        Err(SILENT)
    } else if row.reported {
        // This host may be able to reach only that daemon.
        Ok(view.admin_target())
    } else {
        Ok(AdminTarget::Address(row.addr))
    }
}

/// # Errors
/// If the key may not read, or the socket fails.
pub(super) fn gather(connection: &mut Connection, view: &View) -> Result<Gathered, Error> {
    let mut gathered = Gathered::default();
    let mut interviews = BTreeMap::<NodeId, Interview>::new();
    for (node, row) in view.members().filter_map(|row| Some((row.node?, row))) {
        let name = view.name_of(node);
        let questions = [Question::Requests, Question::Commands].into();
        match route(view, row) {
            Ok(via) => drop(interviews.insert(node, Interview { name, via, questions })),
            Err(reason) => drop(gathered.missing_nodes.insert(name, reason)),
        }
    }
    for partition in view.partitions() {
        let replicas = partition.replicas.iter().filter(|it| it.report.is_some()).map(|it| it.node);
        let mut candidates = partition.leader.map(|ballot| ballot.node).into_iter().chain(replicas);
        let question = Question::Sizes { group: partition.group, after: None };
        match candidates.find(|node| interviews.contains_key(node)).and_then(|node| interviews.get_mut(&node))
        {
            Some(interview) => interview.questions.push_back(question),
            None => gathered.missing_partitions.push(partition.group),
        }
    }
    let mut ready = Vec::from_iter(interviews);
    let mut in_flight = BTreeMap::new();
    loop {
        for (node, interview) in ready.drain(..) {
            if let Some(question) = interview.questions.front().cloned() {
                let request = Request::Admin(interview.via, Control::Inspect(node, Box::new(question)));
                in_flight.insert(connection.submit_request(request)?, (node, interview));
            }
        }
        if in_flight.is_empty() {
            break;
        }
        if let Some(done) = connection.completion(connection.timeout())?
            && let Some((node, mut interview)) = in_flight.remove(&done.op)
        {
            gathered.take(&mut interview, done.outcome.and_then(Answer::into_findings))?;
            ready.push((node, interview));
        }
    }
    gathered.missing_partitions.sort_unstable();
    Ok(gathered)
}

impl Gathered {
    /// Takes the outcome of an interview's first question.
    fn take(&mut self, interview: &mut Interview, outcome: Result<Findings, Error>) -> Result<(), Error> {
        let name = interview.name.clone();
        let questions = &mut interview.questions;
        match (questions.pop_front(), outcome) {
            (_, Ok(Findings::Forbidden)) => return Err(Error::Refused(Refusal::Forbidden)),
            (Some(Question::Requests), Ok(Findings::Activity(activity))) => {
                self.requests.push((name, *activity))
            }
            (Some(Question::Commands), Ok(Findings::Activity(activity))) => {
                self.commands.push((name, *activity))
            }
            (Some(Question::Commands), Ok(Findings::Absent)) => {}
            (Some(Question::Sizes { group, .. }), Ok(Findings::Absent)) => {
                self.missing_partitions.push(group)
            }
            (Some(Question::Sizes { group, .. }), Ok(Findings::Sizes { keys, next })) => {
                self.sizes.extend(keys);
                self.sizes.sort_by(|a, b| (Reverse(a.bytes), &a.key).cmp(&(Reverse(b.bytes), &b.key)));
                self.sizes.truncate(RANKING_MAX);
                if next.is_some() {
                    questions.push_front(Question::Sizes { group, after: next });
                }
            }
            (question, _) => {
                self.missing_nodes.insert(name, SILENT);
                for question in question.into_iter().chain(questions.drain(..)) {
                    if let Question::Sizes { group, .. } = question {
                        self.missing_partitions.push(group);
                    }
                }
            }
        }
        Ok(())
    }
}
