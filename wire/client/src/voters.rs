//! Finds the replica through which a group's reads reach a distant leader (docs/internals/consensus.md#votes).
//!
//! That replica adds its vote, so the leader need not consult another. Only latency depends on the choice.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::GroupId;
use haystack_wire::link::LinkId;
use haystack_wire::message::election::VOTE_REPLICAS_MAX;
use haystack_wire::sorted::SortedMap;

use crate::servers::{Servers, Suitability};

/// A detour must save this much. On shorter paths, forwarding costs more than a round that many reads share.
const SAVING_MIN: Duration = Duration::from_micros(250);
/// How long a choice stands.
const REVIEW_PERIOD: Duration = Duration::from_secs(1);
/// How long reads go directly to the leader after a detour has timed out.
pub(super) const SILENCE_PAUSE: Duration = Duration::from_secs(10);
/// The same after a reply of [`LARGE_REPLY_BYTES`]. All clients of a replica share the window of its link to the leader.
pub(super) const LARGE_REPLY_PAUSE: Duration = Duration::from_secs(1);
pub(super) const LARGE_REPLY_BYTES: usize = 64 << 10;

#[derive(Debug, Default)]
struct Choice {
    /// The links to the chosen replica, and to the leader for which it was chosen.
    detour: Option<(LinkId, LinkId)>,
    review_at: Instant,
}

#[derive(Default)]
pub(super) struct Voters(SortedMap<GroupId, Choice>);

impl Voters {
    /// The link for a first attempt at a read, unless that should go directly to the `leader`.
    #[inline]
    pub(super) fn detour(
        &mut self,
        now: Instant,
        group: GroupId,
        leader: LinkId,
        servers: &mut Servers,
    ) -> Option<LinkId> {
        let choice = self.0.entry(group).or_default();
        if now >= choice.review_at || choice.detour.is_some_and(|(_, known)| known != leader) {
            choice.review_at = now + REVIEW_PERIOD;
            choice.detour = nearest(now, group, leader, servers).map(|voter| (voter, leader));
        }
        choice.detour.map(|(voter, _)| voter).filter(|voter| servers.suitability(*voter) == Suitability::Good)
    }

    /// Ends a group's detour until `until`, if it goes over `link`. Returns whether it did.
    pub(super) fn suspend(&mut self, group: GroupId, link: Option<LinkId>, until: Instant) -> bool {
        let choice =
            self.0.get_mut(&group).filter(|it| it.detour.is_some_and(|(voter, _)| Some(voter) == link));
        choice.map(|choice| *choice = Choice { detour: None, review_at: until }).is_some()
    }
}

#[cold]
fn nearest(now: Instant, group: GroupId, leader: LinkId, servers: &mut Servers) -> Option<LinkId> {
    let direct = servers.distance(now, leader, REVIEW_PERIOD).filter(|direct| *direct > SAVING_MIN)?;
    let replicas = &servers.map.as_ref()?.partition(group)?.replicas;
    if replicas.len() > VOTE_REPLICAS_MAX {
        return None;
    }
    let mut links = Vec::from_iter(replicas.iter().filter_map(|node| servers.endpoint.link_to(*node)));
    // An idle link has no recent samples, and a daemon's settings can change.
    links.iter().for_each(|link| servers.refresh(now, *link, REVIEW_PERIOD));
    links.retain(|link| {
        servers.suitability(*link) == Suitability::Good
            && servers.get(*link).is_some_and(|it| it.takes_votes == Some(true))
    });
    let distances =
        links.into_iter().filter_map(|link| Some((servers.distance(now, link, REVIEW_PERIOD)?, link)));
    let (distance, voter) = distances.min()?;
    // The replica may be farther from the leader than the leader's nearest voter, so a small difference proves nothing.
    (distance + SAVING_MIN <= direct && 2 * distance <= direct).then_some(voter)
}
