//! Two sites, of which the preferred one must hold all roles.

use std::time::Duration;

use crate::report::Row;
use crate::sentinel::{Counter, primary};
use crate::stage::{Expected, Stage, with_low_priority};

const HOSTS: [&str; 3] = ["n1", "n2", "n3"];
/// The distant host has the first name and address, so that no tie is broken in favor of the near ones.
const FAR: &str = "n1";
/// The time after each step within which the roles must be in the preferred zone.
const SETTLING: Duration = Duration::from_secs(30);
/// How long they must then stay there, because the coordinator balances leaders some seconds after a node returns.
const STAYING: Duration = Duration::from_secs(8);

pub(super) fn rolling_restart(_: u64) -> Vec<Row> {
    let mut stage = Stage::with_redis(HOSTS.len(), 4, |host| {
        let zone = if host == FAR { "far" } else { "near" };
        vec![format!("HAYSTACK_ZONE={zone}"), "HAYSTACK_DURABLE=true".to_owned()]
    });
    stage.until_healthy();
    let ips = HOSTS.map(|host| stage.network.address(host));
    let counter = with_low_priority(|| Counter::start(ips.into()));
    let mut problems = Vec::new();
    stage.fault("a rolling restart, one site 40 ms away", Expected::silence(5), |stage| {
        stage.network.shape_sent(FAR, "delay 20ms");
        stage.network.shape_received(FAR, "delay 20ms");
        problems.extend(step(stage, "setting the preference", |stage| {
            stage.cluster.order(&["config", "set", "preferred_zones", "near,far"]);
        }));
        for host in HOSTS {
            stage.cluster.order(&["rolling-check", "--wait"]);
            problems.extend(step(stage, &format!("restarting {host}"), |stage| {
                stage.cluster.stop(host);
                stage.cluster.start(host);
            }));
        }
    });
    problems.extend(counter.stop().violation);
    stage.end_with(problems)
}

/// Takes a step, and returns the problem if the roles do not settle in time.
fn step(stage: &mut Stage, name: &str, take: impl FnOnce(&mut Stage)) -> Option<String> {
    let start = stage.now();
    take(stage);
    let mut settled = None;
    loop {
        let roles = misplaced_roles(stage);
        let elapsed = stage.now() - start;
        settled = roles.is_empty().then_some(settled.unwrap_or(elapsed));
        match settled {
            Some(since) if elapsed - since >= STAYING => {
                eprintln!("  all roles are in the preferred zone {since:.1?} after {name}");
                return None;
            }
            None if elapsed > SETTLING => {
                return Some(format!("{elapsed:.0?} after {name}: {}", roles.join(", ")));
            }
            _ => stage.hold(0.5),
        }
    }
}

/// The roles that are vacant or at the distant site. The leader of group 0 is the coordinator.
fn misplaced_roles(stage: &Stage) -> Vec<String> {
    let is_near = |host: Option<&str>| host.is_some_and(|host| host != FAR);
    let partitions = stage.cluster.poll_json(&["partitions"], |answer| answer["groups"][0]["group"] == 0);
    let leaders = partitions["groups"].as_array().unwrap().iter().filter_map(|group| {
        let leader = group["leader"]["name"].as_str();
        (!is_near(leader)).then(|| format!("{leader:?} leads group {}", group["group"]))
    });
    let primaries = HOSTS.into_iter().filter_map(|sentinel| {
        let host_at = |(ip, _): (String, u16)| {
            HOSTS.into_iter().find(|host| ip.parse() == Ok(stage.network.address(host)))
        };
        let named = primary(&[stage.network.address(sentinel)]).and_then(host_at);
        (!is_near(named)).then(|| format!("{sentinel} names {named:?} as the primary"))
    });
    leaders.chain(primaries).collect()
}
