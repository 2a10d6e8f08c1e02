//! Describes the state of all processes, for violation reports.

use std::fmt;

use super::World;
use super::host::Process;

impl fmt::Display for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&describe(self, false))
    }
}

/// Describes every daemon, replica and client. `counted` adds the replicas' counters.
pub(crate) fn describe(world: &World, counted: bool) -> String {
    let mut scene =
        world.roster.core.as_ref().map_or_else(String::new, |core| format!("healed hosts {core:?}"));
    for at in world.daemons() {
        let host = &world.hosts[at];
        let Some(daemon) = host.daemon() else {
            scene += &format!("\n  {}: no process", host.name);
            continue;
        };
        let waits = daemon.node.status(host.clock.at(world.now())).waits_for;
        scene += &format!("\n  {} {:?}: {:?} {waits}", host.name, daemon.node.id(), daemon.node.standing());
        let members = daemon.node.members().map(|member| format!("{:?}={:?}", member.node, member.state));
        scene += &format!("\n    members {}", members.collect::<Vec<_>>().join(" "));
        if let Some(map) = daemon.node.map() {
            let nodes = map.nodes.iter().map(|record| format!("{:?}={:?}", record.info.node, record.state));
            let nodes = nodes.collect::<Vec<_>>().join(" ");
            scene += &format!(
                "\n    epoch {} {nodes}, level {}, degree {}, {:?}, coordinator {:?}",
                map.epoch,
                daemon.node.mode().level,
                map.degree,
                map.settings,
                daemon.node.coordinator()
            );
            let parts = map.partitions.iter();
            let parts = parts.map(|it| format!("{}={}..={}@{}", it.group, it.first, it.last, it.history));
            scene += &format!("\n    partitions {}", parts.collect::<Vec<_>>().join(" "));
        }
        for group in daemon.node.groups() {
            let b = group.broadcast();
            scene += &format!(
                "\n    group {} {:?} trusts {:?} live {} promised {:?} accepted {:?} len {} decided {} applied {}",
                group.id(),
                b.role(),
                group.leader(),
                group.live(),
                b.promised(),
                b.accepted_round(),
                b.len(),
                b.decided(),
                b.applied()
            );
            if let Some(slots) = group.slots() {
                scene += &format!(" slots {}..={}@{}", slots.first, slots.last, group.history());
            }
            if counted {
                let counts = b.counters().iter().filter(|counter| counter.count > 0);
                counts.for_each(|counter| scene += &format!(" {}={}", counter.name, counter.count));
            }
        }
    }
    for at in world.clients() {
        if let Some(actor) = world.hosts[at].actor() {
            scene += &format!("\n  {}: {}", world.hosts[at].name, actor.waits_for());
        } else if let Process::Gateway(driver) = &world.hosts[at].process {
            scene += &format!("\n  {}: {driver:?}", world.hosts[at].name);
        }
    }
    scene
}
