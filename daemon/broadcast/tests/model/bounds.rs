//! The limits of one search.

use std::fmt;

use haystack_wire::ids::{Ballot, NodeId};

/// A replica's position in the group. Bounds and counterexamples name the replicas A, B, C and so on.
pub(crate) type Node = u8;

/// The most replicas that a search can have.
pub(crate) const NODES_MAX: usize = 5;

/// Optional behavior. Each feature multiplies the number of states, so a search enables only a few.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Feature {
    /// Replicas are durable. Each syncs its disk and restarts at any time, any number of times.
    Disks,
    /// Like `Disks`, but a replica handles other inputs between the start and the end of a disk sync.
    SlowDisks,
    /// Replicas compact each entry that they apply, so that lagging peers need snapshots.
    Snapshots,
    /// A replica that is fetching a snapshot may free its state.
    Emptying,
    /// A Sync or a PullReply carries all its entries at once, instead of one per message.
    Batches,
    /// Each replica may time out once on the source of an adoption.
    Stalls,
    /// Retransmission timers fire at any time.
    Retransmissions,
    /// Followers see their leader's state in heartbeats.
    Heartbeats,
    /// Every leader also replicates to a fourth replica, which does not vote.
    Learner,
    /// The group has five voters instead of three.
    FiveVoters,
    /// Followers forward reads with their votes.
    ReadVotes,
    /// Each replica may start two read rounds, which use leader checks.
    ReadChecks,
    /// Each replica may start one read round, which uses heartbeat requests.
    ReadHeartbeats,
    /// The network keeps stale packets. This only turns off a reduction, for code that does not ignore them.
    StalePackets,
    /// The rules for single steps are not checked, so that a counterexample shows the damage that a broken rule does.
    OutcomesOnly,
}

/// One ballot: its only candidate, and the entries that it may propose, in order.
#[derive(Debug)]
pub(crate) struct Campaign {
    pub(crate) leader: Node,
    pub(crate) entries: &'static [u8],
}

/// The view that follows a decided stop-sign.
#[derive(Debug)]
pub(crate) struct NextView {
    /// Ballots from this number on belong to the view, so a packet's ballot also names its view.
    pub(crate) first_ballot: u8,
    pub(crate) voters: Vec<Node>,
}

/// What the replicas may do in one search.
#[derive(Debug)]
pub(crate) struct Bounds {
    text: &'static str,
    features: &'static [Feature],
    campaigns: Vec<Campaign>,
    pub(crate) next_view: Option<NextView>,
}

impl Bounds {
    /// Parses a list of ballots in ascending order, such as `A:xy B:! >BC C:z`.
    ///
    /// `A:xy` lets A campaign and propose the entries `x` and `y`. A letter is a command, and a punctuation mark is a
    /// stop-sign. `>BC` begins the next view, with the voters B and C. The list does not order events: any ballot may
    /// start at any time in its view, or never.
    pub(crate) fn new(text: &'static str, features: &'static [Feature]) -> Self {
        let mut bounds = Self { text, features, campaigns: Vec::new(), next_view: None };
        for word in text.split(' ') {
            match word.as_bytes() {
                [b'>', voters @ ..] => {
                    let voters = voters.iter().map(|name| name - b'A').collect();
                    bounds.next_view = Some(NextView { first_ballot: bounds.ballots() + 1, voters });
                }
                [leader, b':', entries @ ..] => {
                    bounds.campaigns.push(Campaign { leader: leader - b'A', entries });
                }
                _ => panic!("cannot parse {word:?} in the bounds {text:?}"),
            }
        }
        if bounds.is_durable() {
            assert!(bounds.next_view.is_none(), "the model's disks do not store views");
            assert!(!bounds.has_read_rounds(), "the model's elections would repeat nonces after a restart");
        }
        bounds
    }

    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    pub(crate) fn is_durable(&self) -> bool {
        self.has(Feature::Disks) || self.has(Feature::SlowDisks)
    }

    pub(crate) fn has_read_rounds(&self) -> bool {
        self.has(Feature::ReadChecks) || self.has(Feature::ReadHeartbeats)
    }

    pub(crate) fn has_reads(&self) -> bool {
        self.has(Feature::ReadVotes) || self.has_read_rounds()
    }

    /// The number of voters in the first view.
    pub(crate) fn voters(&self) -> Node {
        if self.has(Feature::FiveVoters) { 5 } else { 3 }
    }

    /// The number of replicas. A learner is the last.
    pub(crate) fn nodes(&self) -> Node {
        self.voters() + Node::from(self.has(Feature::Learner))
    }

    /// The number of ballots.
    pub(crate) fn ballots(&self) -> u8 {
        self.campaigns.len() as u8
    }

    /// The campaigns with their ballot numbers, which start at 1.
    pub(crate) fn campaigns(&self) -> impl Iterator<Item = (u8, &Campaign)> {
        (1..).zip(&self.campaigns)
    }

    /// The ballot with this number. The one after the last belongs to a node outside the group.
    pub(crate) fn ballot(&self, number: u8) -> Ballot {
        let campaign = self.campaigns.get(usize::from(number) - 1);
        let leader = campaign.map_or(self.nodes(), |campaign| campaign.leader);
        Ballot { n: number.into(), priority: 0, node: self.id(leader) }
    }

    /// The number of the ballot that may propose `entry`.
    pub(crate) fn proposer(&self, entry: u8) -> Option<u8> {
        self.campaigns().find(|(_, campaign)| campaign.entries.contains(&entry)).map(|(number, _)| number)
    }

    pub(crate) fn is_in_next_view(&self, ballot: u8) -> bool {
        self.next_view.as_ref().is_some_and(|view| ballot >= view.first_ballot)
    }

    pub(crate) fn id(&self, node: Node) -> NodeId {
        NodeId::new([node + 1; 16], self.is_durable())
    }

    pub(crate) fn ids(&self, nodes: impl IntoIterator<Item = Node>) -> Vec<NodeId> {
        nodes.into_iter().map(|node| self.id(node)).collect()
    }
}

impl fmt::Display for Bounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` {:?}", self.text, self.features)
    }
}

/// The inverse of [`Bounds::id`].
pub(crate) const fn node_of(id: NodeId) -> Node {
    id.0[0] - 1
}

pub(crate) const fn name(node: Node) -> char {
    (b'A' + node) as char
}
