//! Transcripts: scripts that drive a small cluster step by step on a fault-free network, and record its messages.
//!
//! Lines that begin with `>` are steps, and lines that begin with `#` are comments. Every other line is a message
//! caused by the preceding step, prefixed with the milliseconds since that step began. Lost datagrams appear only under
//! the topic `links`. Replaying a transcript regenerates its text, so a protocol change shows up as a diff.

mod format;

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_core::mutation::Mutations;
use haystack_wire::ids::{GroupId, NodeId};

use crate::cluster::Cluster;
use crate::lab::calm;
use crate::quorum::is_serving;
use crate::scenario::MILLIS;
use crate::world::World;
use crate::world::packets::Sent;
use format::{Filter, TOPICS, Topic, format_datagram};

/// The delay of every datagram, in nanoseconds. It is fixed to keep the timestamps readable.
const DELAY: u64 = MILLIS / 2;
/// The time limit of the `serve` step, in milliseconds.
const SERVE_TIMEOUT_MS: u64 = 10_000;

/// Replays a transcript's steps and returns the regenerated text.
///
/// # Errors
/// Describes the first step that failed, with its line number.
pub fn play(transcript: &str) -> Result<String, String> {
    let mut player = Player { sim: None, shows: Filter::default(), between: None, names: BTreeMap::new() };
    let mut text = String::new();
    for (at, line) in transcript.lines().enumerate() {
        let step = line.strip_prefix("> ");
        if step.is_some() || line.is_empty() || line.starts_with('#') {
            text += line;
            text.push('\n');
        }
        if let Some(step) = step {
            let heard = player.step(step).map_err(|problem| format!("line {}: {problem}", at + 1))?;
            heard.iter().for_each(|line| text += &format!("{line}\n"));
        }
    }
    Ok(text)
}

struct Player {
    sim: Option<Cluster>,
    shows: Filter,
    /// If set, only messages between these two hosts are shown.
    between: Option<[usize; 2]>,
    /// The host name of every node ID seen so far.
    names: BTreeMap<NodeId, String>,
}

impl Player {
    fn step(&mut self, step: &str) -> Result<Vec<String>, String> {
        let words: Vec<&str> = step.split_whitespace().collect();
        let number = |word: &str| word.parse::<u64>().map_err(|_| format!("{word} is not a number"));
        match words[..] {
            ["daemons", count] => self.sim = Some(empty(number(count)? as usize)),
            ["show", ref topics @ ..] => {
                self.shows.topics = topics.iter().map(|name| topic(name)).collect::<Result<_, _>>()?;
            }
            ["group", group] => self.shows.group = Some(GroupId(number(group)? as u32)),
            ["between", one, other] => self.between = Some([self.host(one)?.1, self.host(other)?.1]),
            ["run", millis] => return self.run(number(millis)?, |_| false),
            ["serve"] => {
                let heard = self.run(SERVE_TIMEOUT_MS, is_serving)?;
                return if is_serving(&self.sim()?.world) {
                    Ok(heard)
                } else {
                    Err("nobody serves".to_owned())
                };
            }
            ["write", count] => {
                let sim = self.sim()?;
                let auditor = sim.world.auditor();
                if let Some(actor) = sim.world.hosts[auditor].actor_mut() {
                    actor.write_all(0..number(count)? as u32);
                }
                sim.world.schedule_turn(auditor);
            }
            ["cut", one] => {
                let (sim, one) = self.host(one)?;
                let others: Vec<usize> = sim.world.daemons().filter(|other| *other != one).collect();
                others.into_iter().for_each(|other| sim.world.net.cut_both(one, other));
            }
            ["cut", one, other] => {
                let other = self.host(other)?.1;
                let (sim, one) = self.host(one)?;
                sim.world.net.cut_both(one, other);
            }
            ["heal"] => self.sim()?.world.net.reset_links(|_| true),
            ["kill", one] => {
                let (sim, one) = self.host(one)?;
                sim.world.kill(one);
            }
            ["start", one] => {
                let (sim, one) = self.host(one)?;
                sim.world.start_at(one, sim.world.now());
            }
            _ => return Err(format!("unknown step {step}")),
        }
        Ok(Vec::new())
    }

    fn sim(&mut self) -> Result<&mut Cluster, String> {
        self.sim.as_mut().ok_or_else(|| "there are no daemons yet".to_owned())
    }

    fn host(&mut self, name: &str) -> Result<(&mut Cluster, usize), String> {
        let sim = self.sim()?;
        let found = sim.world.hosts.iter().position(|host| host.name.split('.').next() == Some(name));
        found.map(|at| (sim, at)).ok_or_else(|| format!("unknown host {name}"))
    }

    /// Runs until `reached` holds or `millis` have passed, and returns the selected messages.
    fn run(&mut self, millis: u64, reached: impl Fn(&World) -> bool) -> Result<Vec<String>, String> {
        let sim = self.sim()?;
        let since = sim.world.now();
        sim.world.packets.tap = Some(Vec::new());
        sim.run_until(millis * MILLIS, reached).map_err(|violation| violation.to_string())?;
        let sent = sim.world.packets.tap.take().unwrap_or_default();
        let now: u64 = sim.world.now();
        let hosts: Vec<String> = sim.world.hosts.iter().map(|host| host.name.to_string()).collect();
        let daemons = sim.world.daemons();
        let living: Vec<_> = sim.world.nodes().map(|(at, node)| (node.id(), hosts[at].clone())).collect();
        self.names.extend(living);
        let mut lines = Vec::new();
        let shows = &self.shows;
        let wanted = |sent: &&Sent| {
            let heard = self.between.is_none_or(|two| two.contains(&sent.from) && two.contains(&sent.to));
            heard && sent.at <= now && (!sent.lost || shows.topics.contains(&Topic::Links))
        };
        for Sent { at, from, to, bytes, lost } in sent.iter().filter(wanted) {
            let between_daemons = daemons.contains(from) && daemons.contains(to);
            for said in format_datagram(bytes, between_daemons, shows, &self.names) {
                let from = &hosts[*from];
                let to = &hosts[*to];
                let arrow = if *lost { "-x" } else { "->" };
                let millis = at.saturating_sub(since) as f64 / MILLIS as f64;
                lines.push(format!("{millis:>9.2}  {from} {arrow} {to}  {said}"));
            }
        }
        Ok(lines)
    }
}

fn topic(name: &str) -> Result<Topic, String> {
    let found = TOPICS.iter().find(|(known, _)| *known == name).map(|(_, topic)| *topic);
    let known = || TOPICS.iter().map(|(known, _)| *known).collect::<Vec<_>>().join(", ");
    found.ok_or_else(|| format!("{name} is not one of {}", known()))
}

/// A cluster whose daemons have not started yet, with one scripted client.
fn empty(count: usize) -> Cluster {
    let mut scenario = calm(count, 1, false);
    scenario.network.link_delay = (Duration::from_nanos(DELAY), Duration::from_nanos(DELAY));
    scenario.network.jitter = Duration::ZERO;
    scenario.shape.degree = count.min(3) as u32;
    scenario.shape.repair_after = Duration::from_secs(1);
    scenario.load.clients = 0;
    scenario.sealed = false;
    Cluster::new(1, scenario, Mutations::none())
}
