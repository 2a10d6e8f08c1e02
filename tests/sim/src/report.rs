//! What a run came to.

use std::time::Duration;

use haystack_core::directory::machine::News;
use haystack_core::group::Machine;
use haystack_wire::ids::GroupId;
use haystack_wire::message::plan::Purpose;

use crate::actor::Actor;
use crate::check::Violation;
use crate::cluster::Cluster;
use crate::coverage::Coverage;
use crate::daemon::Daemon;
use crate::host::Process;
use crate::verdict::Looked;

/// What a run came to.
#[derive(Clone, Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// Hash over everything that happened.
    pub trace: u64,
    /// What did not hold, if anything.
    pub violation: Option<Violation>,
    /// Rare states.
    pub coverage: Coverage,
    /// Simulated time.
    pub simulated: Duration,
    /// Operations answered, surely failed, and of unknown outcome.
    pub ops: (usize, usize, usize),
    /// Entries in all logs.
    pub entries: u64,
    /// The history as JSON lines, if it was asked for.
    pub history: Vec<u8>,
}

/// Takes over what a daemon counted.
pub(crate) fn count_daemon(coverage: &mut Coverage, daemon: &Daemon) {
    let node = &daemon.node;
    coverage.add_all("node", node.stats().iter());
    coverage.add_all("link", node.endpoint().stats().iter());
    for group in node.groups() {
        coverage.add_all("broadcast", group.broadcast().counters().iter());
        if let Some(election) = group.election() {
            coverage.add_all("election", election.stats().iter());
        }
        if let Machine::Data(store) = group.machine() {
            coverage.add_all("store", store.stats().iter());
        }
    }
    let storage =
        node.metrics(haystack_wire::Instant::ZERO).counters.into_iter().filter(|of| of.part == "storage");
    coverage.add_all("storage", storage.map(|of| of.counter));
    coverage.add_all("standing", [(standing(daemon), 1)].into_iter());
    coverage.add_all("fault", node.fault_counters().iter());
    let links = node.endpoint().stats();
    coverage.add("fault", "unknown_frames", links.unknown_frames);
    coverage.add("fault", "versions", u64::from(daemon.later && links.handshakes > 0));
}

/// Notes what became of a plan.
pub(crate) fn count_plan(coverage: &mut Coverage, news: &News) {
    let (part, plan) = match news {
        News::Opened(plan) => ("plans.opened", plan),
        News::Done(plan) => ("plans.done", plan),
        News::Aborted(plan) => ("plans.aborted", plan),
    };
    let purpose = match plan.purpose {
        Purpose::Repair => "repair",
        Purpose::Drain => "drain",
        Purpose::Replace => "replace",
        Purpose::Degree => "degree",
        Purpose::Balance => "balance",
        Purpose::Split => "split",
    };
    let of_directory = plan.group == GroupId::DIRECTORY;
    coverage.add(part, if of_directory { "of_the_directory" } else { purpose }, 1);
}

fn standing(daemon: &Daemon) -> &'static str {
    use haystack_wire::message::directory::Standing;
    match daemon.node.standing() {
        Standing::Founding => "founding",
        Standing::Member => "member",
        Standing::Standby => "standby",
    }
}

/// Takes over what a client counted.
pub(crate) fn count_client(coverage: &mut Coverage, actor: &Actor) {
    coverage.add_all("client", actor.core.stats().iter());
    coverage.add_all("client.link", actor.core.link_stats().iter());
}

/// Every kind of fault, by how often it changed anything: the table that a soak is judged by.
fn count_faults(sim: &Cluster, coverage: &mut Coverage) {
    let hits = sim.net.counts;
    let network = [
        ("loss", hits.lost),
        ("burst", hits.lost_in_burst),
        ("duplication", hits.duplicated),
        ("reordering", hits.reordered),
        ("corruption", hits.flipped),
        ("truncation", hits.truncated),
        ("mtu", hits.over_mtu),
        ("bandwidth", hits.overflowed),
        ("early_wakeups", 0),
        ("joiners", 0),
        ("drift", 0),
        ("versions", 0),
        ("unknown_frames", 0),
    ];
    coverage.add_all("fault", network.into_iter());
    coverage.add_all("fault", sim.nemesis.hits.iter().map(|(fault, hits)| (fault.name(), *hits)));
    coverage.add("net", "lost_in_cuts", hits.cut);
    coverage.add("net", "lost_when_squeezed", hits.dropped_large);
}

/// Takes over what everybody counted, at the end.
pub(crate) fn count_all(sim: &mut Cluster, looked: Looked) {
    sim.settle_all();
    let mut coverage = std::mem::take(&mut sim.coverage);
    for host in &sim.hosts {
        match &host.process {
            Process::Daemon(daemon) => count_daemon(&mut coverage, daemon),
            Process::Client(actor) => count_client(&mut coverage, actor),
            Process::Gateway(driver) => driver.report(&mut coverage),
            Process::Admin(_) | Process::None => {}
        }
    }
    count_faults(sim, &mut coverage);
    coverage.add_all("answers", sim.record.seen.iter());
    sim.record.orders.iter().for_each(|((part, name), count)| coverage.add(part, name, *count));
    for (_, canon) in sim.record.canons.iter() {
        let rare = canon.model.rare;
        let named = [
            ("duplicates", rare.duplicates),
            ("never_applies", rare.never_applies),
            ("resolved", rare.resolved),
            ("expired", rare.expired),
            ("below_window", rare.below_window),
            ("fenced", rare.fenced),
            ("sessions_ended", rare.sessions_ended),
            ("sessions_closed", rare.sessions_closed),
        ];
        coverage.add_all("log", named.into_iter());
        if sim.scenario.operations.is_some() {
            let named = [
                ("keys_expired", rare.keys_expired),
                ("prepares", rare.prepares),
                ("blocked_by_locks", rare.blocked),
                ("locks_split", rare.locks_split),
                ("duplicate_locks", rare.duplicate_locks),
                ("recovered_commits", rare.recovered_commits),
                ("recovered_aborts", rare.recovered_aborts),
                ("decisions_delivered", rare.decisions_delivered),
            ];
            coverage.add_all("operations", named.into_iter());
        }
    }
    if sim.scenario.operations.is_some() {
        sim.record.observed.borrow().report(&mut coverage);
    }
    sim.record.observed.borrow().redis.report(&mut coverage);
    coverage.add("scenario", "churn", u64::from(sim.scenario.churn));
    coverage.add("scenario", "consensus_storm", u64::from(sim.scenario.consensus_storm));
    coverage.add("check", "keys_searched", looked.searched);
    coverage.add("check", "keys_too_large", looked.too_large);
    coverage.add("check", "unknown_that_applied", looked.unknown_applied);
    coverage.end_run();
    sim.coverage = coverage;
}
