//! Adds the processes' own counters to the coverage table.

use haystack_core::directory::machine::News;
use haystack_core::group::Machine;
use haystack_wire::ids::GroupId;
use haystack_wire::message::plan::Purpose;
use haystack_wire::unlisted_variant;

use super::daemon::Daemon;
use super::host::Process;
use crate::coverage::Coverage;

fn count_daemon(coverage: &mut Coverage, daemon: &Daemon) {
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

/// Counts an opened, finished or aborted plan by its purpose.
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
        _ => unlisted_variant(),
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
        _ => unlisted_variant(),
    }
}

pub(crate) fn count_process(coverage: &mut Coverage, process: &Process) {
    match process {
        Process::Daemon(daemon) => count_daemon(coverage, daemon),
        Process::Client(actor) => {
            coverage.add_all("client", actor.core.stats().iter());
            coverage.add_all("client.link", actor.core.link_stats().iter());
        }
        Process::Gateway(driver) => driver.report(coverage),
        Process::Admin(_) | Process::None => {}
    }
}
