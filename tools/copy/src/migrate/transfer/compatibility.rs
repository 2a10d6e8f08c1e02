//! Warns of what the applications use on the source, and would miss on the cluster.

use std::collections::BTreeSet;

use haystack_commands::event_classes::{EventClasses, SETTING_KEY};
use haystack_commands::table::Command;
use haystack_wire::database::Database;
use redis::cmd;

use super::super::survey::Survey;
use super::super::topology::Topology;
use super::Transfer;
use crate::collections::reader;
use crate::failure::Failure;

/// The commands that come from replicas, operators and the import itself, rather than from applications.
const ADMINISTRATIVE: &str = "bgrewriteaof bgsave debug failover hotkeys hpttl lolwut migrate psync replconf replicaof \
    restore-asking save shutdown slaveof sync trimslots";

/// The subcommands that the cluster has, of those commands that applications use. The command table lists only commands.
const SUBCOMMANDS: [(&str, &str); 8] = [
    (
        "client",
        "caching getname getredir id info kill list no-evict no-touch reply setinfo setname tracking trackinginfo unblock",
    ),
    ("function", "delete flush list load"),
    ("memory", "usage"),
    ("object", "encoding refcount"),
    ("pubsub", "channels numpat numsub shardchannels shardnumsub"),
    ("script", "exists flush load show"),
    ("xgroup", "create createconsumer delconsumer destroy setid"),
    ("xinfo", "consumers groups stream"),
];
/// The subcommands that come from operators, or whose refusal libraries expect.
const OPTIONAL_SUBCOMMANDS: &str = "capa doctor help kill pause unpause";

impl Transfer<'_> {
    /// Tells of each difference once.
    pub(super) fn compare_settings(&mut self, topology: &Topology) -> Result<(), Failure> {
        self.compare_commands(&topology.survey);
        self.compare_eviction(topology);
        self.compare_notifications(topology)
    }

    pub(super) fn compare_commands(&mut self, survey: &Survey) {
        let missing = Vec::from_iter(survey.commands().into_iter().filter(|name| is_missing(name)));
        if !missing.is_empty() {
            self.warn_once(format!(
                "the source has run commands that the cluster lacks: {}. Check that no application needs them",
                missing.join(", ").replace('|', " ").to_uppercase()
            ));
        }
    }

    fn compare_eviction(&mut self, topology: &Topology) {
        let only = topology.remote.access().database;
        for sample in &topology.survey.0 {
            let Some(policy) = &sample.eviction else { continue };
            let numbers = sample.sizes.keys().filter(|number| only.is_none_or(|only| only == **number));
            let databases =
                BTreeSet::from_iter(numbers.filter_map(|it| self.database.or(Database::new(*it))));
            let is_volatile = policy.starts_with("volatile");
            let ours = if is_volatile { "volatile-lru" } else { "allkeys-lru" };
            for database in databases {
                if !self.evictions.has_rule_for(database, self.prefix, is_volatile) {
                    self.warn_once(format!(
                        "a full source evicts keys ({policy}), but a full cluster would refuse writes. If these keys are a \
                         cache, run `haystackctl cache add --db {} --policy {ours}`",
                        database.number()
                    ));
                }
            }
        }
    }

    fn compare_notifications(&mut self, topology: &Topology) -> Result<(), Failure> {
        // A proxy, which counts no commands, may close the connection on one that it lacks.
        for (node, sample) in topology.survey.0.iter().enumerate().filter(|(_, it)| it.has_counters()) {
            let mut server = topology.remote.shard(node, 0).connect()?;
            let reply =
                server.run([cmd("CONFIG").arg(&["GET", "notify-keyspace-events"]).clone()])?.remove(0);
            match redis::from_redis_value::<(String, String)>(reply) {
                Ok((_, letters)) => {
                    let warnings = missing_notifications(&letters, self.event_classes());
                    warnings.into_iter().for_each(|warning| self.warn_once(warning));
                }
                // A follower's feed is one topic.
                Err(_) if sample.topics > 1 || sample.topics == 1 && !self.report.follows => self.warn_once(
                    "the source has subscribers, but does not show its `notify-keyspace-events`. If they need keyspace \
                     notifications, set it on the cluster too"
                        .to_owned(),
                ),
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// The cluster's `notify-keyspace-events`. It counts as empty if it cannot be read, which at worst adds a warning.
    fn event_classes(&mut self) -> EventClasses {
        let mut classes = EventClasses::default();
        drop(reader::read(&mut self.connection, &[SETTING_KEY], &mut |record, _| {
            classes = EventClasses::parse(&record.value).unwrap_or_default();
            Ok(())
        }));
        classes
    }

    pub(super) fn warn_once(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.meter.say(&format!("warning: {warning}"));
            self.warnings.insert(warning);
        }
    }
}

/// Whether an application may need a `command` or `command|subcommand` that the cluster lacks.
fn is_missing(name: &str) -> bool {
    let lists = |names: &str, name| names.split(' ').any(|it| it == name);
    let (command, subcommand) = name.split_once('|').unzip();
    let command = command.unwrap_or(name);
    if Command::named(command.as_bytes()).is_none() {
        return !lists(ADMINISTRATIVE, command);
    }
    let known = SUBCOMMANDS.iter().find(|it| it.0 == command);
    known
        .zip(subcommand)
        .is_some_and(|((_, known), it)| !lists(known, it) && !lists(OPTIONAL_SUBCOMMANDS, it))
}

/// Warnings about the notifications that a source with these `letters` sends, and a cluster with `ours` does not.
fn missing_notifications(letters: &str, ours: EventClasses) -> Vec<String> {
    // A notification needs both a kind of channel and a class of events.
    if !letters.contains(['K', 'E']) || letters.trim_matches(['K', 'E']).is_empty() {
        return Vec::new();
    }
    let (known, unknown): (String, String) =
        letters.chars().partition(|letter| EventClasses::parse(letter.to_string().as_bytes()).is_ok());
    let both = EventClasses(ours.0 | EventClasses::parse(known.as_bytes()).unwrap_or_default().0);
    let mut warnings = Vec::new();
    if both != ours {
        warnings.push(format!(
            "the source sends keyspace notifications that the cluster does not. Send `CONFIG SET notify-keyspace-events \
             {both}` to the cluster's Redis port"
        ));
    }
    if !unknown.is_empty() {
        warnings.push(format!(
            "the source sends keyspace notifications that the cluster lacks: the classes `{unknown}`"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_notifications_that_the_cluster_would_not_send_are_missing() {
        let missing = |theirs, ours: &str| {
            missing_notifications(theirs, EventClasses::parse(ours.as_bytes()).unwrap()).join("\n")
        };
        for (theirs, ours) in [("", ""), ("KE", ""), ("x", ""), ("xE", "Ex"), ("xE", "AKE")] {
            assert_eq!(missing(theirs, ours), "", "{theirs}");
        }
        assert!(missing("xE", "gK").contains("notify-keyspace-events gxKE`"));
        assert!(missing("AKEm", "AKE").ends_with("the classes `m`"));
    }
}
