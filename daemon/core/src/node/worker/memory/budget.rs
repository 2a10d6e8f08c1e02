//! Admission control that keeps every node within its memory limit (docs/internals/architecture.md#memory-limits).

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::caches::CacheReport;
use haystack_wire::message::memory::{MemoryReport, MemoryUsage, WRITE_GROWTH_MAX};
use haystack_wire::sorted::SortedMap;

use super::ages::Survey;
use super::caches::{CacheAccount, Due, Need, Requests};
use super::disks::DiskAccount;
use super::packing::Packing;
use super::{Groups, STEPS};
use crate::group::{Group, Headroom};
use crate::mutation::{Mutations, mutate, mutated};

/// A node's [overdraft](Headroom::overdraft) is its memory limit divided by this number.
const OVERDRAFT_DIVISOR: u64 = 20;
/// While a write asks for room, discarded rows give way until one part in this many of the node's limit is free beside
/// that room. The writes that follow then need not wait too.
const SPARE_DIVISOR: u64 = 32;

/// The estimated memory usage of one node: this node, or a peer that shares a partition with it.
#[derive(Clone, Copy, Debug)]
struct Account {
    /// The limit is lowered by what the node withholds.
    usage: MemoryUsage,
    is_lowered: bool,
    /// Bytes that writes in flight from this node may add.
    reserved: u64,
    /// The limit on `reserved`. Once it is reached, writes that add data are not admitted.
    window: u64,
    caches: CacheAccount,
    need: Need,
}

impl Account {
    fn headroom(&self) -> Headroom {
        let signed = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        let total = signed(self.usage.limit) - signed(self.usage.used);
        let unreserved = total.saturating_sub(signed(self.reserved));
        Headroom {
            attainable: total.saturating_add(signed(self.caches.passing())),
            trimmable: signed(self.caches.trimmable),
            total,
            available: if self.reserved < self.window { unreserved } else { unreserved.min(0) },
            overdraft: (self.usage.limit / OVERDRAFT_DIVISOR).max(Headroom::OVERDRAFT_MIN),
            is_disk_short: false,
            is_ceiling_close: self.is_lowered,
        }
    }
}

/// The sums over this node's replicas of the partitions that one node stores.
#[derive(Debug, Default)]
struct Shared {
    stored: u64,
    reserved: u64,
    packing: Packing,
    caches: CacheAccount,
}

#[derive(Debug)]
struct Peer {
    report: MemoryReport,
    caches: CacheReport,
    /// Whether the peer is down, in which case its memory limit blocks no writes.
    is_down: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Mode {
    /// The accounts must be recomputed before the next write.
    #[default]
    Stale,
    /// Any write fits on every node until `credit` bytes are spent. The accounts are not maintained.
    Ample { credit: u64 },
    /// Some node is near its limit, so each write is checked against the accounts.
    Tight,
}

/// Decides how much the partitions led by this node may grow.
#[derive(Debug, Default)]
pub(super) struct Budget {
    me: NodeId,
    pub(super) limit: u64,
    /// The part of `limit` that this node cannot use, because of its ceiling.
    withheld: u64,
    /// The linked peers' memory reports. A peer whose release sends none has no entry, and limits no writes.
    peers: SortedMap<NodeId, Peer>,
    accounts: SortedMap<NodeId, Account>,
    mode: Mode,
    /// Whether caches give way. If not, they count like any other data.
    pub(super) has_caches: bool,
    pub(super) requests: Requests,
    pub(super) disk: DiskAccount,
    mutations: Mutations,
}

impl Budget {
    pub(super) fn new(me: NodeId, limit: u64, mutations: Mutations) -> Self {
        Self { me, limit, mutations, ..Self::default() }
    }

    pub(super) const fn withhold(&mut self, bytes: u64) {
        self.withheld = bytes;
        self.invalidate();
    }

    pub(super) fn handle_report(&mut self, from: NodeId, report: MemoryReport) {
        let caches = self.peers.remove(&from).map(|peer| peer.caches).unwrap_or_default();
        self.peers.insert(from, Peer { report, caches, is_down: false });
        self.invalidate();
    }

    /// A peer's first memory report precedes this. Returns whether the room that writes wait for has changed.
    pub(super) fn handle_cache_report(&mut self, from: NodeId, report: CacheReport) -> bool {
        self.invalidate();
        let peer = self.peers.get_mut(&from);
        let room = |report: &CacheReport| (report.asked, report.wanted);
        peer.is_some_and(|peer| room(&std::mem::replace(&mut peer.caches, report)) != room(&peer.caches))
    }

    /// The room that any leader's write waits for on this node.
    pub(super) fn wanted_here(&self) -> u64 {
        let of_peers = self.peers.values().filter(|peer| !peer.is_down).map(|peer| peer.caches.asked);
        of_peers.fold(self.requests.on(self.me), u64::max)
    }

    /// Whether a node that stores `group` lacks room that a write has asked for.
    pub(super) fn is_room_wanted(&mut self, groups: &Groups, group: &Group) -> bool {
        if self.mode != Mode::Tight {
            self.recompute(groups);
        }
        group.holders().any(|node| {
            let Some(Account { usage, caches, .. }) = self.accounts.get(&node) else { return false };
            // Checkpoints include discarded rows, so a write may also wait for their space on a small disk.
            let limit = usage.limit.min(self.disk_of(node).limit());
            let free = limit.saturating_sub(usage.used);
            caches.wanted > 0 && free < caches.wanted.saturating_add(limit / SPARE_DIVISOR)
        })
    }

    /// What the caches must free on this node, and on each peer that shares a partition with it.
    pub(super) fn needs(&mut self, groups: &Groups) -> Vec<Need> {
        self.recompute(groups);
        self.accounts.values().map(|account| account.need).collect()
    }

    /// What each partition that this node leads must evict, for the node that needs it most, as of the last [`Self::needs`].
    pub(super) fn dues(&self, groups: &Groups, survey: &Survey) -> Vec<(GroupId, Due)> {
        let mut dues: SortedMap<GroupId, Due> = SortedMap::new();
        // Asks some partitions for a fraction of their weights, less what they are evicting already.
        let mut ask = |weights: Vec<(&Group, u64)>, fraction: f64, age_min: u64| {
            let total: u64 = weights.iter().map(|(_, weight)| weight).sum();
            let evicting: u64 = weights.iter().map(|(group, _)| group.evicting_bytes()).sum();
            let fraction = fraction - evicting as f64 / total.max(1) as f64;
            for (group, weight) in weights.into_iter().filter(|(_, weight)| *weight > 0 && fraction > 0.0) {
                let due = dues.entry(group.id()).or_default();
                *due = Due { bytes: (fraction * weight as f64).ceil() as u64, age_min }.max(*due);
            }
        };
        let led = || groups.values().filter(|group| group.leads());
        for (node, Account { need, caches, .. }) in self.accounts.iter() {
            if need.copies > 0.0 {
                let copies = led().filter(|group| group.learners().contains(node));
                ask(copies.map(|group| (group, group.evictable_bytes())).collect(), need.copies, 0);
            }
            if need.settled <= 0.0 {
                continue;
            }
            let holds = |group: &Group| *node == self.me || group.votes() && group.replicas().contains(node);
            let own = Vec::from_iter(
                led().filter(|group| holds(group)).map(|group| (group, group.evictable_bytes())),
            );
            // A node's only cache has nothing to be compared with.
            let is_alone = own.iter().any(|(_, bytes)| *bytes == caches.evictable);
            mutate!(self, AgesIgnored => let is_alone = true);
            if is_alone || own.is_empty() {
                ask(own, need.settled, 0);
                continue;
            }
            let cold =
                survey.cold(groups, &holds, self.peers.get(node).map(|peer| &peer.caches), need.settled);
            let weigh = |(group, _)| (group, cold.groups.get(&Group::id(group)).copied().unwrap_or(0));
            // Finding only keys beyond the horizon would take far larger samples.
            ask(own.into_iter().map(weigh).collect(), cold.fraction, cold.horizon / 2);
        }
        dues.into_iter().collect()
    }

    /// Forgets peers without a link, and notes which of the others are down.
    pub(super) fn update_peers(
        &mut self,
        is_linked: impl Fn(NodeId) -> bool,
        is_down: impl Fn(NodeId) -> bool,
    ) {
        self.peers.retain(|node, _| is_linked(*node));
        self.peers.iter_mut().for_each(|(node, peer)| peer.is_down = is_down(*node));
        self.invalidate();
    }

    pub(super) const fn invalidate(&mut self) {
        self.mode = Mode::Stale;
    }

    /// Accounts for a change of the stored or reserved bytes that added at most `bytes`.
    pub(super) const fn spend(&mut self, bytes: u64) {
        self.mode = match self.mode {
            Mode::Ample { credit } if credit >= bytes => Mode::Ample { credit: credit - bytes },
            _ => Mode::Stale,
        };
    }

    /// Reserves memory for an admitted write to `group` that may add up to `bytes`.
    pub(super) fn reserve(&mut self, group: &Group, bytes: u64) {
        if self.mode != Mode::Tight {
            return self.spend(bytes);
        }
        for node in group.holders() {
            self.accounts.entry(node).and_modify(|account| account.reserved += bytes);
        }
    }

    /// How much a partition may grow: the least headroom among the nodes that store it. `None` if any write fits.
    #[inline]
    pub(super) fn headroom(&mut self, groups: &Groups, group: GroupId) -> Option<Headroom> {
        if self.mode == Mode::Stale {
            self.recompute(groups);
        }
        if self.mode != Mode::Tight {
            return None;
        }
        let accounts = groups.get(&group)?.holders().filter_map(|node| self.accounts.get(&node));
        accounts.map(Account::headroom).reduce(Headroom::least)
    }

    /// The holder of `group` with the least free memory, as of the last [`Self::headroom`].
    pub(super) fn fullest(&self, group: &Group) -> Option<(NodeId, MemoryUsage)> {
        let accounts = group.holders().filter_map(|node| Some((node, self.accounts.get(&node)?)));
        accounts
            .min_by_key(|(_, account)| account.headroom().total)
            .map(|(node, account)| (node, account.usage))
    }

    pub(super) fn limit_of(&self, node: NodeId) -> Option<u64> {
        if node == self.me { Some(self.limit) } else { self.peers.get(&node).map(|peer| peer.report.limit) }
    }

    pub(super) fn reported_cache_limit(&self, peer: NodeId) -> Option<u64> {
        let Peer { report, caches, .. } = self.peers.get(&peer).filter(|peer| !peer.is_down)?;
        Some(report.limit.saturating_sub(report.withheld).min(DiskAccount::of(caches).limit()))
    }

    pub(super) fn disk_of(&self, node: NodeId) -> DiskAccount {
        let of_peer = || self.peers.get(&node).map(|peer| DiskAccount::of(&peer.caches)).unwrap_or_default();
        if node == self.me { self.disk } else { of_peer() }
    }

    /// The lowest limit that the disk of this node or of a peer sets.
    pub(super) fn least_disk_limit(&self) -> u64 {
        self.peers
            .values()
            .map(|peer| DiskAccount::of(&peer.caches).limit())
            .fold(self.disk.limit(), u64::min)
    }

    /// Estimates a peer's protected memory, excluding any replica of the group `except` that an interrupted transfer left
    /// on that peer.
    pub(super) fn usage_without(
        &self,
        groups: &Groups,
        node: NodeId,
        except: GroupId,
    ) -> Option<MemoryUsage> {
        let peer = self.peers.get(&node)?;
        let bytes = if self.has_caches { Group::protected_bytes } else { Group::stored_bytes };
        let shared = groups.values().filter(|group| is_shared(group, node)).map(bytes).sum();
        let left = peer.report.unshared.iter().find(|size| size.group == except).map_or(0, |size| size.bytes);
        Some(peer.usage(groups, node, shared).without(left).without(peer.caches.evictable))
    }

    #[cold]
    fn recompute(&mut self, groups: &Groups) {
        let mut shared: SortedMap<NodeId, Shared> = SortedMap::new();
        for group in groups.values().filter(|group| group.id() != GroupId::DIRECTORY) {
            let others = group.holders().filter(|node| *node != self.me && group.votes());
            let packing = Packing::of(group);
            for node in others.chain([self.me]) {
                let sums = shared.entry(node).or_default();
                sums.stored += packing.unpacked - packing.saved;
                sums.reserved += group.reserved_bytes();
                if group.replicas().contains(&node) {
                    sums.packing.add(packing);
                }
                if self.has_caches {
                    sums.caches.add_group(group, node);
                }
                // After a flush, the writes to every partition of the node wait for its memory instead of failing.
                sums.caches.discarded += group.discarded_bytes_max();
                sums.caches.trimmable += group.trimmable_bytes();
            }
        }
        // Each node in `shared` may admit writes against the same free memory, and sees the others' writes about two
        // round trips late. Limiting them to a quarter of the free memory per round trip in total keeps usage from
        // overshooting the limit despite that delay.
        let leaders = shared.len() as u64;
        let mut credit = u64::MAX;
        let earlier = std::mem::take(&mut self.accounts);
        for (node, Shared { stored, reserved, packing, mut caches }) in shared {
            let (mut usage, withheld) = match self.peers.get(&node) {
                _ if node == self.me => (
                    MemoryUsage { used: stored, limit: self.limit.saturating_sub(self.withheld) },
                    self.withheld,
                ),
                Some(peer) if !peer.is_down => {
                    let stored = stored + packing.saved - packing.saved_on(&peer.caches);
                    (peer.usage(groups, node, stored), peer.report.withheld)
                }
                _ => continue,
            };
            let disk = self.disk_of(node);
            let mut need = Need::default();
            if earlier.get(&node).is_some_and(|account| usage.limit < account.usage.limit) {
                self.requests.withdraw(node);
            }
            caches.wanted = self.requests.on(node);
            match self.peers.get(&node) {
                Some(peer) => caches.add_discarded(&peer.caches),
                None => caches.wanted = self.wanted_here(),
            }
            if self.has_caches {
                match self.peers.get(&node) {
                    Some(peer) => caches.add_report(&peer.caches, |group| {
                        peer.has_replica(groups, node, group) && !mutated!(self, CopyCountedTwice)
                    }),
                    None => caches.add_report(&Self::own_report(groups), |_| false),
                }
                need = caches.need(usage, disk.limit());
                usage = caches.with_copies(usage);
            }
            let free = usage.limit.saturating_sub(usage.used);
            // An overshoot that evictions will take back needs no such caution, and a cache is nearly full all the time.
            let share = free / if caches.evictable >= free { leaders } else { 4 * leaders };
            let disk_window = disk.window(usage, caches.evicting);
            credit = credit.min(share.min(disk_window).saturating_sub(reserved));
            let window = share.max(usage.limit / STEPS).clamp(1, disk_window);
            self.accounts
                .insert(node, Account { usage, is_lowered: withheld > 0, reserved, window, caches, need });
        }
        self.mode = credit.checked_sub(WRITE_GROWTH_MAX).map_or(Mode::Tight, |credit| Mode::Ample { credit });
    }

    /// What this node's account lacks after its replicas are added.
    fn own_report(groups: &Groups) -> CacheReport {
        let incoming = groups.values().map(Group::incoming_bytes).sum();
        CacheReport { incoming, ..CacheReport::default() }
    }
}

impl Peer {
    /// Whether [`Self::usage`] includes a complete replica of this partition.
    fn has_replica(&self, groups: &Groups, node: NodeId, id: GroupId) -> bool {
        match groups.get(&id).filter(|group| is_shared(group, node)) {
            Some(group) => group.replicas().contains(&node),
            None => self.report.unshared.iter().any(|size| size.group == id),
        }
    }

    /// Estimates the peer's usage: the `shared` bytes of partitions that this node also stores, plus the others in its
    /// report. A report from before a reconfiguration may list shared partitions, which are skipped.
    fn usage(&self, groups: &Groups, node: NodeId, shared: u64) -> MemoryUsage {
        let is_counted = |group| groups.get(&group).is_some_and(|group| is_shared(group, node));
        let unshared = self.report.unshared.iter().filter(|size| !is_counted(size.group));
        let used = unshared.fold(shared, |sum, size| sum.saturating_add(size.bytes));
        MemoryUsage { used, limit: self.report.limit.saturating_sub(self.report.withheld) }
    }
}

/// Whether `node` stores this group too, so that the local replica's size serves as an estimate for the replica on
/// `node`.
fn is_shared(group: &Group, node: NodeId) -> bool {
    group.votes() && group.holders().any(|holder| holder == node)
}
