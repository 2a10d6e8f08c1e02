//! The table of features from which each `--combined` seed draws its own combination.
//!
//! A row gives the share of seeds that draw the feature, the features that it needs, the product's settings that it
//! varies, and the *evidence*: the counters that show that a run really exercised it. `scenario/combined.rs` turns a
//! combination into a scenario.
//!
//! A pair of features counts as exercised if one run shows both, though not necessarily at the same moment. The table gives
//! the reason for each impossible pair. Some features have their own checks:
//!
//! | Feature | How it is checked |
//! |---|---|
//! | `eviction` | A rule must cover each evicted key, and no named lock may be evicted. Evictions must not take all of a partition's nodes below half their limits. Other checkers accept a missing key only if the log has its eviction |
//! | `full` | Refused writes must have no effect. If the run has `operations` or `redis`, the limit is raised when the faults end, and all checks of progress apply |
//! | `backups` | One backup is restored into a new cluster without faults, and compared with a backup of that cluster. The simulator sends the requests of `haystackctl restore`, but does not run its code |
//! | `secession` | Once the network has healed, all replicas of a slot must be in one history. The checks of progress before the recovery are skipped |
//! | `redis` | The logs must show no uncertain write after a later write of its connection, or after that connection has read its key |

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::str::FromStr;

use haystack_kit::Dice;

use crate::coverage::Coverage;

/// A combination of features.
pub type Features = BTreeSet<Feature>;

struct Row {
    name: &'static str,
    /// The percentage of seeds that draw the feature, among those whose earlier features allow it.
    percent: u64,
    needs: &'static [Feature],
    /// Config keys, cluster settings and parameters of `CONFIG SET`, separated by spaces.
    settings: &'static str,
    /// Counters of the coverage table, as `part/name` and separated by spaces. All must be positive.
    evidence: &'static str,
}

macro_rules! features {
    ($(
        $(#[doc = $doc:literal])+
        $variant:ident = $name:literal, $percent:literal %, needs [$($needs:ident),*],
            sets $settings:literal, shown by $evidence:literal;
    )*) => {
        /// A feature, setting or condition that a seed can combine with others.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature {
            $($(#[doc = $doc])+ $variant,)*
        }

        impl Feature {
            /// All features, each after those that it needs.
            pub(crate) const ALL: &[Self] = &[$(Self::$variant,)*];

            const fn row(self) -> Row {
                match self {
                    $(Self::$variant => Row {
                        name: $name,
                        percent: $percent,
                        needs: &[$(Self::$needs),*],
                        settings: $settings,
                        evidence: $evidence,
                    },)*
                }
            }
        }
    };
}

features! {
    /// A bootstrap under faults.
    Founding = "founding", 10 %, needs [],
        sets "founders", shown by "standing/member";
    /// A majority is lost for good, and an operator forces the recovery.
    Recovery = "recovery", 13 %, needs [],
        sets "", shown by "recovery/done";
    /// That majority is only cut off, if possible during a reconfiguration, and returns after the recovery.
    Secession = "secession", 40 %, needs [Recovery],
        sets "", shown by "recovery/reunited";
    /// A fast network without faults, so that no error, reset or exit has an excuse.
    Steady = "steady", 15 %, needs [],
        sets "", shown by "answers/writes";
    /// Rapid leader changes while logs differ.
    Storms = "storms", 22 %, needs [],
        sets "", shown by "node/leader_changes_seen";
    /// Nodes join and leave.
    Churn = "churn", 45 %, needs [],
        sets "name seeds replicas repair_after", shown by "scenario/replicas_moved";
    /// Disks, power cuts and disk faults.
    Durable = "durable", 60 %, needs [],
        sets "durable", shown by "storage/wal_written_bytes";
    /// Several disks complete no write for seconds.
    StalledDisks = "stalled_disks", 60 %, needs [Durable],
        sets "", shown by "fault/stalled_writes";
    /// The memory limit refuses writes.
    Full = "full", 40 %, needs [],
        sets "memory_limit", shown by "node/writes_refused_full";
    /// Leaders read under a lease.
    Leases = "leases", 55 %, needs [],
        sets "read_lease", shown by "election/reads_leased";
    /// Administrators turn leases on and off, and change their length.
    LeaseChanges = "lease_changes", 60 %, needs [Leases],
        sets "read_lease", shown by "leases/changed";
    /// Administrators split partitions.
    Splits = "splits", 50 %, needs [],
        sets "", shown by "orders.done/split plans.done/split";
    /// The cluster bootstraps with `partitions = "auto"`.
    Auto = "auto", 40 %, needs [],
        sets "partitions", shown by "node/ready";
    /// The coordinator splits partitions by itself, at tiny thresholds.
    AutoSplits = "auto_splits", 100 %, needs [Auto],
        sets "auto_split partition_size", shown by "scenario/unrequested_splits plans.done/split";
    /// Administrators change the settings of replication and repair.
    Settings = "settings", 40 %, needs [],
        sets "min_replicas_for_writes repair_after max_concurrent_repairs snapshot_rate pause_repairs",
        shown by "orders.done/set";
    /// An administrator gives up on delayed orders, takes orders back, and restarts drained nodes.
    Reversals = "reversals", 40 %, needs [Churn],
        sets "", shown by "fault/delayed_orders orders.done/keep";
    /// Links are encrypted.
    Encryption = "encryption", 35 %, needs [],
        sets "key_file insecure_listen_without_key", shown by "link/handshakes";
    /// Links use model-based congestion control.
    Congestion = "congestion", 35 %, needs [],
        sets "congestion", shown by "link/handshakes";
    /// Replicas are spread over zones or hosts.
    Zones = "zones", 50 %, needs [],
        sets "zone host", shown by "node/ready";
    /// Administrators change the preferred zones, and the daemons choose a Sentinel primary.
    PreferredZones = "preferred_zones", 60 %, needs [Zones],
        sets "preferred_zones", shown by "roles/settled_in_zone";
    /// Some daemons support a later wire version.
    Versions = "versions", 40 %, needs [],
        sets "", shown by "fault/versions";
    /// The cluster starts at the previous feature level, and is upgraded under load.
    Upgrade = "upgrade", 30 %, needs [],
        sets "auto_finalize", shown by "scenario/upgraded";
    /// Native transactions, counters and listings.
    Operations = "operations", 75 %, needs [],
        sets "", shown by "operations/transactions";
    /// Native named locks.
    Locks = "locks", 60 %, needs [Operations],
        sets "", shown by "operations/locks_acquired";
    /// Keys with a time to live.
    Expiry = "expiry", 50 %, needs [Operations],
        sets "", shown by "operations/keys_expired";
    /// The daemons have wall clocks, one of which may be wrong.
    WallClocks = "wall_clocks", 80 %, needs [Operations],
        sets "", shown by "fault/wall_clocks";
    /// All daemons are down for longer than some keys live.
    Outages = "outages", 50 %, needs [Durable, WallClocks],
        sets "", shown by "operations/outages";
    /// Each partition has one replica, so only other nodes can contradict its wall clock.
    SingleReplicas = "single_replicas", 35 %, needs [Outages],
        sets "replicas", shown by "operations/outages";
    /// Native watches.
    Watches = "watches", 50 %, needs [Operations],
        sets "", shown by "operations/watch_events";
    /// Native watches that start from the current state.
    Mirrors = "mirrors", 40 %, needs [Operations],
        sets "", shown by "operations/mirrors_synced";
    /// Commits that take many log entries.
    LargeCommits = "large_commits", 50 %, needs [Operations],
        sets "", shown by "operations/large_commits";
    /// Backups under load, one of which is restored into a new cluster.
    Backups = "backups", 55 %, needs [Operations],
        sets "bootstrap", shown by "operations/keys_restored";
    /// Cache rules, which also cover keys of other workloads, and more data than fits.
    Eviction = "eviction", 60 %, needs [Operations],
        sets "caches memory_limit", shown by "operations/keys_evicted";
    /// Redis gateways, with strings, collections, transactions and scripts.
    Redis = "redis", 75 %, needs [],
        sets "resp resp_timeout", shown by "redis/commands";
    /// Lone commands that add to collections are blind writes.
    BlindWrites = "additions", 100 %, needs [Redis],
        sets "", shown by "operations/blind_writes";
    /// Each gateway has several threads.
    Threads = "threads", 60 %, needs [Redis],
        sets "resp_threads", shown by "redis/replies_of_further_threads";
    /// One of these threads stands still for up to two seconds.
    StalledThreads = "stalled_threads", 70 %, needs [Threads],
        sets "", shown by "redis/stalled_commands";
    /// Client-side caching.
    Tracking = "tracking", 50 %, needs [Redis],
        sets "", shown by "redis/keys_invalidated";
    /// Job queues with blocking pops.
    Queues = "queues", 55 %, needs [Redis],
        sets "", shown by "redis/jobs_delivered";
    /// Blocking pops store unacknowledged deliveries.
    Redelivery = "redelivery", 65 %, needs [Queues],
        sets "resp_redeliver", shown by "redis/jobs_delivered";
    /// Consumer groups.
    Groups = "groups", 40 %, needs [Redis],
        sets "", shown by "redis/entries_delivered";
    /// Pub/sub.
    Messages = "messages", 40 %, needs [Redis],
        sets "", shown by "redis/messages_received";
    /// Keyspace notifications.
    Notifications = "notifications", 40 %, needs [Redis],
        sets "notify-keyspace-events", shown by "redis/notifications_received";
    /// Redis clients fill a database, and change its eviction policy.
    Policies = "policies", 75 %, needs [Redis, Eviction],
        sets "maxmemory-policy", shown by "redis/evicted_by_policy";
    /// Redis clients log in, and some flush their keys, or the prefix of the native locks.
    Flushes = "flushes", 50 %, needs [Redis],
        sets "resp_users", shown by "operations/keys_flushed redis/keys_found_flushed";
    /// `HAYSTACK.CHANGES`, with cursors that move between the gateways.
    Changes = "changes", 40 %, needs [Redis],
        sets "", shown by "redis/mirrors_synced redis/changes_read";
    /// Clients replace and delete function libraries, while others call them.
    Functions = "functions", 40 %, needs [Redis],
        sets "", shown by "redis/functions_called";
    /// Scripts and transactions list keys that other clients add.
    Listings = "listings", 50 %, needs [Redis],
        sets "", shown by "redis/listings_isolated";
    /// Hash fields with a time to live.
    FieldExpiry = "fields", 50 %, needs [Redis],
        sets "", shown by "operations/fields_expired redis/fields_found_expired";
    /// Ordinary commands go to the bulk lane, and may wait for memory.
    BulkLane = "bulk_lane", 50 %, needs [Redis],
        sets "memory_ceiling", shown by "redis/bulk_units";
    /// The resend guard is off.
    Unguarded = "unguarded", 35 %, needs [Redis],
        sets "resp_resend_guard", shown by "redis/commands";
}

/// No feature of the first list runs with another one of the second, for the given reason.
const CONFLICTS: [(&[Feature], &[Feature], &str); 3] = {
    use Feature::{
        AutoSplits, Churn, Founding, Full, LeaseChanges, Operations, PreferredZones, Recovery, Redis,
        Settings, Splits, StalledDisks, StalledThreads, Steady, Storms, Upgrade,
    };
    [
        (
            &[Founding],
            &[
                Recovery,
                Storms,
                Churn,
                Operations,
                Redis,
                Full,
                LeaseChanges,
                Splits,
                AutoSplits,
                Settings,
                Upgrade,
                PreferredZones,
            ],
            "the run ends once the cluster has formed",
        ),
        (
            &[Steady],
            &[Founding, Recovery, Storms, Churn, StalledDisks, StalledThreads, Full, Upgrade],
            "a steady run has no faults, and no daemon of it stops",
        ),
        (
            &[Recovery],
            &[Operations, Redis],
            "a forced recovery voids the guarantees that these workloads check",
        ),
    ]
};

impl Feature {
    /// The name used in reports, and by `--with` and `--without`.
    pub(crate) const fn name(self) -> &'static str {
        self.row().name
    }

    /// The product's settings that this feature varies.
    pub(crate) fn settings(self) -> impl Iterator<Item = &'static str> {
        self.row().settings.split_whitespace()
    }

    /// Whether the counters of one run that drew this feature show it at work.
    pub(crate) fn is_shown_by(self, coverage: &Coverage) -> bool {
        let is_positive =
            |counter: &str| counter.split_once('/').is_some_and(|(part, name)| coverage.get(part, name) > 0);
        self.row().evidence.split(' ').all(is_positive)
    }
}

impl FromStr for Feature {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Self::ALL.iter().copied().find(|feature| feature.name() == name).ok_or_else(|| {
            let known: Vec<_> = Self::ALL.iter().map(|feature| feature.name()).collect();
            format!("unknown feature {name}; choose from: {}", known.join(", "))
        })
    }
}

/// These features, and all that they need.
fn with_needs(features: impl IntoIterator<Item = Feature>) -> Features {
    let mut all = Features::from_iter(features);
    // A feature needs only earlier ones, so one pass from the end finds the indirect needs too.
    for feature in Feature::ALL.iter().rev() {
        if all.contains(feature) {
            all.extend(feature.row().needs);
        }
    }
    all
}

/// Why no run can have all these features, or `None` if one can.
pub(crate) fn conflict(features: impl IntoIterator<Item = Feature>) -> Option<&'static str> {
    let all = with_needs(features);
    CONFLICTS.into_iter().find_map(|(ones, others, reason)| {
        let has_rival = |one: &Feature| others.iter().any(|other| other != one && all.contains(other));
        ones.iter().any(|one| all.contains(one) && has_rival(one)).then_some(reason)
    })
}

/// Draws a seed's combination. It has the `required` features, and otherwise only `enabled` ones.
pub(crate) fn draw(seed: u64, required: Features, enabled: &impl Fn(&str) -> bool) -> Features {
    let mut drawn = with_needs(required);
    for feature in Feature::ALL {
        let Row { name, percent, needs, .. } = feature.row();
        // Each feature has its own random stream, so that a new row leaves the rest of each combination as it is.
        if Dice::new(seed, &format!("feature {name}")).below(100) < percent
            && enabled(name)
            && needs.iter().all(|need| drawn.contains(need))
            && conflict(drawn.iter().copied().chain([*feature])).is_none()
        {
            drawn.insert(*feature);
        }
    }
    drawn
}

/// The names of features, separated by spaces.
pub(crate) fn names(features: &Features) -> String {
    features.iter().map(|feature| feature.name()).collect::<Vec<_>>().join(" ")
}
