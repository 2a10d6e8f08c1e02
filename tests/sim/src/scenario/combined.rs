//! Gives a scenario the features that its seed has drawn from the [table](crate::features).

use std::time::Duration;

use haystack_kit::Dice;
use haystack_wire::frame::Class;
use haystack_wire::level::Level;
use haystack_wire::link::{self, Congestion};
use haystack_wire::message::caches::CacheRules;
use haystack_wire::message::election::{LEASE_MAX, LEASE_MIN};

use super::admins::AdminAction;
use super::faults::Shortage;
use super::options::{AtMost, Options, Size};
use super::wall_clocks::WallClocks;
use super::{Losses, MILLIS, Profile, SECONDS, Scenario, gateways, operations, storm};
use crate::features::{Feature, Features};

/// The rule for the keys that overflow the memory limit.
const OVERFLOW_RULE: &str = "0:v/";
/// Rules for the keys of other workloads: all with a time to live, and those of locks, expiry, mixed transactions and
/// tracking.
const FURTHER_RULES: [&str; 5] =
    ["0=volatile-lru", "0:n/=allkeys-lru", "0:e/=allkeys-random", "0:m/n=volatile-lfu", "0:cached/"];

/// The options for the features that have a flag of their own.
pub(super) fn flags(seed: u64, features: &Features, options: &Options) -> Options {
    let has = |feature| features.contains(&feature);
    let has_audits = has(Feature::Operations) || has(Feature::Redis) || has(Feature::Recovery);
    let profiles = [
        (has(Feature::Founding), Profile::Founding),
        (has(Feature::Steady), Profile::Steady),
        (has(Feature::Churn), Profile::Churn),
        (has(Feature::Storms), Profile::Storm),
        // This store stays full to the end, which would keep audits from running.
        (has(Feature::Full) && !has_audits, Profile::Memory),
    ];
    // The table decides on these, so the scenario must not draw them again.
    let decided = ["consensus_storm", "churn", "leases", "versions", "threads"];
    let left_out = decided.into_iter().chain(is_small(seed).then_some("bulk")).map(str::to_owned);
    Options {
        profile: profiles.into_iter().find(|(is_drawn, _)| *is_drawn).map_or(Profile::Swarm, |(_, it)| it),
        durable: has(Feature::Durable),
        operations: has(Feature::Operations),
        redis: has(Feature::Redis),
        auto: has(Feature::Auto),
        without: options.without.iter().cloned().chain(left_out).collect(),
        ..options.clone()
    }
}

/// Turns the other features on or off, in a scenario that was drawn with [`flags`].
pub(super) fn apply(seed: u64, features: Features, scenario: &mut Scenario, enabled: &impl Fn(&str) -> bool) {
    // With a random stream for each feature, `--without` changes no other feature's parameters.
    let drawn =
        |feature: Feature| features.contains(&feature).then(|| Dice::new(seed, &format!("{feature:?}")));
    if scenario.churn && features.contains(&Feature::Storms) {
        storm::add_faults(seed, scenario, enabled);
    }
    set_cluster(&drawn, scenario);
    set_administrators(&drawn, scenario);
    set_native_workloads(&drawn, scenario);
    set_gateways(&drawn, scenario);
    for (feature, shortage) in [
        (Feature::StalledDisks, Shortage::StalledDisks),
        (Feature::StalledThreads, Shortage::StalledThread),
        (Feature::Full, Shortage::LowMemory),
    ] {
        scenario.shortages.extend(drawn(feature).map(|_| shortage));
    }
    if is_small(seed) {
        scale_down(seed, scenario);
    }
    if let Some(mut dice) = drawn(Feature::Secession) {
        // The directory must keep its majority without that of a partition. A long storm leaves it no replicas to spare.
        scenario.storm = scenario.storm.min(dice.magnitude(500 * MILLIS, 3 * SECONDS));
        scenario.shape.founders = scenario.shape.founders.max(5);
        scenario.shape.degree = 3;
        scenario.losses = Losses::Minority;
        scenario.bootstrap_in_storm = false;
    }
    if features.contains(&Feature::SingleReplicas) {
        scenario.shape.degree = 1;
    }
    let has_outages = features.contains(&Feature::Outages);
    scenario.wall_clocks = drawn(Feature::WallClocks).map(|_| WallClocks::draw(seed, scenario, has_outages));
    if let Some(mut dice) = drawn(Feature::Upgrade) {
        // One such member holds the level down. A short storm has no time to restart all.
        scenario.previous_release =
            (0..scenario.shape.founders).filter(|at| *at == 0 || dice.chance(250_000)).collect();
        scenario.first_level = dice.chance(330_000).then(|| Level::OLDEST.previous());
        if dice.chance(500_000) {
            scenario.finalize_after = Duration::from_millis(dice.below(2000));
        }
        scenario.admins.require_one();
    }
    scenario.features = features;
}

/// Most seeds are small, because many cheap runs try more combinations than a few large ones.
fn is_small(seed: u64) -> bool {
    Dice::new(seed, "small").chance(960_000)
}

fn scale_down(seed: u64, scenario: &mut Scenario) {
    let dice = &mut Dice::new(seed, "scale");
    scenario.storm = scenario.storm.min(dice.range(7, 14) * SECONDS);
    scenario.shape.joiners.iter_mut().for_each(|joiner| joiner.starts %= scenario.storm);
    scenario.shape.partitions = scenario.shape.partitions.min(4);
    // Under churn there are few initial members anyway, and joiners must keep all their seeds.
    if !scenario.churn {
        AtMost { size: Size::Founders, most: dice.range(4, 5) }.apply(scenario);
    }
    if let Some(splits) = &mut scenario.splits {
        splits.partitions_max = 8;
        // A short run stores little, and must still split.
        splits.size = splits.size.min(1 << 10);
        splits.unsplit_max = splits.unsplit_max.min(1 << 10);
        splits.stable_for /= 3;
    }
    if let Some(mix) = &mut scenario.operations {
        mix.think = mix.think.max(300 * MILLIS);
        // These workloads store much data, which makes each replay of a disk expensive.
        scenario.storage.iter_mut().for_each(|storage| storage.replays = 500);
    }
    if let Some(gateways) = &mut scenario.redis {
        gateways.connections = gateways.connections.min(3);
        gateways.think = gateways.think.max(250 * MILLIS);
    }
}

fn set_cluster(drawn: &impl Fn(Feature) -> Option<Dice>, scenario: &mut Scenario) {
    scenario.sealed = drawn(Feature::Encryption).is_some();
    if drawn(Feature::Congestion).is_some() {
        scenario.links.congestion = Congestion::Model;
    }
    if let Some(mut dice) = drawn(Feature::Recovery) {
        scenario.losses = Losses::Majority;
        // A single initial member that loses its data leaves nothing to recover.
        scenario.shape.founders = scenario.shape.founders.max(3);
        scenario.strands_emptied = scenario.storage.is_some() && scenario.crowded_hosts != 0 && dice.coin();
    }
    if let Some(mut dice) = drawn(Feature::Leases) {
        scenario.lease = Duration::from_millis(dice.range(LEASE_MIN.into(), LEASE_MAX.into()));
    }
    if let Some(mut dice) = drawn(Feature::Versions) {
        scenario.later = if dice.coin() { 300_000 } else { 700_000 };
    }
    // One partition can stall while another commits only if they have different replicas.
    if drawn(Feature::StalledDisks).is_some_and(|mut dice| dice.chance(700_000)) && !scenario.churn {
        let shape = &mut scenario.shape;
        shape.founders = shape.founders.max(5);
        shape.degree = 3;
        shape.partitions = shape.partitions.max(3);
    }
    scenario.shape.zones = 0;
    if let Some(mut dice) = drawn(Feature::Zones) {
        let domains =
            if dice.chance(750_000) { &mut scenario.shape.zones } else { &mut scenario.shape.hosts };
        *domains = dice.range(2, 5) as usize;
    }
    if drawn(Feature::PreferredZones).is_some() {
        scenario.has_roles = true;
        scenario.shape.zones = scenario.shape.zones.max(2);
    }
    if let Some(mut dice) = drawn(Feature::Eviction) {
        let rules = FURTHER_RULES.into_iter().filter(|_| dice.coin()).chain([OVERFLOW_RULE]);
        let rules = rules.map(|rule| rule.parse().expect("the rule is valid")).collect();
        scenario.caches = CacheRules::new(rules).expect("the rules have different scopes");
        scenario.storm_memory_limit = Some(dice.magnitude(64 << 10, 256 << 10));
        if scenario.storage.is_some() && dice.coin() {
            scenario.shortages.push(Shortage::SmallDisks);
        }
    }
}

fn set_administrators(drawn: &impl Fn(Feature) -> Option<Dice>, scenario: &mut Scenario) {
    let admins = &mut scenario.admins;
    for (feature, action) in [(Feature::Splits, AdminAction::Split), (Feature::Settings, AdminAction::Set)] {
        admins.actions[action as usize] = 0;
        if let Some(mut dice) = drawn(feature) {
            admins.actions[action as usize] = 10;
            admins.administrators = admins.administrators.max(1);
            admins.think = dice.range(500, 2_500) * MILLIS;
        }
    }
    if let Some(mut dice) = drawn(Feature::LeaseChanges) {
        admins.change_leases(&mut dice);
    }
    if let Some(mut dice) = drawn(Feature::Reversals) {
        admins.hasten(&mut dice);
        // A drain is refused unless a node is spare, even while another one restarts.
        scenario.shape.founders = scenario.shape.founders.max(5);
    }
    // An administrator changes the zones, and adds the user of an encrypted cluster.
    if scenario.has_roles || scenario.sealed && !scenario.caches.is_empty() {
        admins.require_one();
    }
}

fn set_native_workloads(drawn: &impl Fn(Feature) -> Option<Dice>, scenario: &mut Scenario) {
    use operations::Workload;
    let Some(mix) = &mut scenario.operations else { return };
    for (feature, workload) in [
        (Feature::Locks, Workload::Locks),
        (Feature::Expiry, Workload::Expiry),
        (Feature::Watches, Workload::Watches),
        (Feature::LargeCommits, Workload::Large),
        (Feature::Backups, Workload::Backups),
    ] {
        mix.workloads[workload as usize] = drawn(feature).is_some();
    }
    mix.overflows = drawn(Feature::Eviction).is_some();
    mix.mirrors = drawn(Feature::Mirrors).is_some();
    mix.is_short_of_memory |= mix.overflows || drawn(Feature::Full).is_some();
    // Such writes can fill a page of keys or changes, which does not fit in the small windows of some seeds.
    if mix.overflows {
        let class = Class::Client.index();
        scenario.links.classes[class] = link::Limits::default().classes[class];
    }
}

fn set_gateways(drawn: &impl Fn(Feature) -> Option<Dice>, scenario: &mut Scenario) {
    use gateways::Workload;
    let Some(settings) = &mut scenario.redis else { return };
    for (feature, workload) in [
        (Feature::Tracking, Workload::Caches),
        (Feature::Queues, Workload::Queues),
        (Feature::Groups, Workload::Groups),
        (Feature::Messages, Workload::Messages),
        (Feature::Listings, Workload::Listings),
        (Feature::FieldExpiry, Workload::Fields),
    ] {
        settings.workloads[workload as usize] = drawn(feature).is_some();
    }
    if let Some(mut dice) = drawn(Feature::Threads) {
        settings.further_threads = dice.range(1, 3) as usize;
    }
    if drawn(Feature::StalledThreads).is_some_and(|mut dice| dice.chance(250_000)) {
        settings.thread_stall = 2 * MILLIS;
    }
    if drawn(Feature::StalledDisks).is_some() {
        // Stalls make writes uncertain, and only the sequences show such a write taking effect too late.
        settings.weights[1] = settings.weights.iter().sum();
    }
    let lanes = drawn(Feature::BulkLane).map(|mut dice| gateways::tiny_bulk(&mut dice));
    settings.bulk = lanes.map(|(bulk, ..)| bulk);
    settings.memory_ceiling = lanes.and_then(|(_, ceiling, _)| ceiling);
    settings.redelivers = drawn(Feature::Redelivery).is_some();
    settings.notifies = drawn(Feature::Notifications).is_some();
    settings.sets_policies = drawn(Feature::Policies).is_some();
    settings.flushes = drawn(Feature::Flushes).is_some();
    settings.has_functions = drawn(Feature::Functions).is_some();
    settings.mirrors = drawn(Feature::Changes).is_some();
    settings.loses_changes = scenario.operations.is_some_and(|mix| mix.has_bulk || mix.is_short_of_memory);
    settings.is_unguarded = drawn(Feature::Unguarded).is_some();
}
