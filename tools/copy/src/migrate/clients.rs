//! Finds the connections to a source that may belong to a writer.
//!
//! Neither a connection's last command, nor its idle time, nor its present database proves that it will not write. Only
//! the connections of replicas, Sentinels, `MONITOR` and followers are therefore left out.

use std::fmt;

use redis::{Value, cmd};

use super::link::FOLLOWER_NAME;
use super::server::Server;
use crate::failure::Failure;
use crate::output::count;

/// The most connections that a message names.
const NAMED_MAX: usize = 10;
/// The fields of `CLIENT LIST` that help to find a connection's program.
const SHOWN_FIELDS: [&str; 7] = ["addr", "name", "user", "lib-name", "db", "cmd", "idle"];

/// The possible writers of one or more servers.
#[derive(Default)]
pub(super) struct Writers {
    pub(super) count: u64,
    named: Vec<String>,
    /// Whether a server has refused `CLIENT LIST`, so that all its other connections count.
    pub(super) has_unlisted: bool,
}

impl Writers {
    pub(super) const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Adds those of one server. The import's only connections to it must be `server` and any with the ID
    /// `feed_id`. `connected` is the server's own count.
    pub(super) fn add(
        &mut self,
        server: &mut Server,
        feed_id: Option<u64>,
        connected: Option<u64>,
    ) -> Result<(), Failure> {
        let replies = server.run(["ID", "LIST"].map(|it| cmd("CLIENT").arg(it).clone()))?;
        let [Value::Int(id), Value::BulkString(list)] = &replies[..] else {
            // A server that does not even count its connections may have a writer.
            let others =
                connected.map_or(1, |connected| connected.saturating_sub(1 + u64::from(feed_id.is_some())));
            self.count += others;
            self.has_unlisted |= others > 0;
            return Ok(());
        };
        let own = [feed_id, Some(id.unsigned_abs())];
        self.add_listed(&String::from_utf8_lossy(list), own);
        Ok(())
    }

    fn add_listed(&mut self, list: &str, own: [Option<u64>; 2]) {
        for line in list.lines().filter(|line| may_write(line, own)) {
            self.count += 1;
            let shown = SHOWN_FIELDS.iter().filter_map(|name| Some(format!("{name}={}", field(line, name)?)));
            self.named.extend((self.named.len() < NAMED_MAX).then(|| Vec::from_iter(shown).join(" ")));
        }
    }
}

/// The count, and then a line for each named connection.
impl fmt::Display for Writers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the source has {} that may write:", count(self.count, "other client"))?;
        self.named.iter().try_for_each(|line| write!(f, "\n  {line}"))?;
        if self.has_unlisted {
            write!(
                f,
                "\n  it refuses CLIENT LIST, so Sentinels and monitors count too. Grant the user `+client|list`"
            )?;
        } else if self.count > self.named.len() as u64 {
            write!(f, "\n  and others, which CLIENT LIST shows")?;
        }
        Ok(())
    }
}

fn may_write(line: &str, own: [Option<u64>; 2]) -> bool {
    let number = |name| field(line, name).and_then(|it| it.parse::<u64>().ok());
    let name = field(line, "name").unwrap_or_default();
    let is_own = name == FOLLOWER_NAME || number("id").is_some_and(|id| own.contains(&Some(id)));
    let is_replica_or_monitor = field(line, "flags").is_some_and(|flags| flags.contains(['S', 'O']));
    let is_sentinel = name.starts_with("sentinel-") && (name.ends_with("-cmd") || name.ends_with("-pubsub"));
    // A node of a Redis Cluster keeps the connection of its latest MIGRATE for a while.
    let is_peer = field(line, "cmd") == Some("restore-asking");
    !(is_own || is_replica_or_monitor || is_sentinel || is_peer)
}

/// A field of a line of `CLIENT LIST`, unless it is empty.
fn field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split(' ').find_map(|it| it.strip_prefix(name)?.strip_prefix('=')).filter(|it| !it.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_connection_counts_unless_it_is_known_not_to_write() {
        for (line, counts) in [
            ("id=1 name= flags=P db=0 cmd=ping", false),
            ("id=9 name=haystackctl-follow flags=N db=0 cmd=scan", false),
            ("id=9 name= flags=S db=0 cmd=replconf", false),
            ("id=9 name= flags=O db=0 cmd=monitor", false),
            ("id=9 name=sentinel-0a1b2c3d-cmd flags=N db=0 cmd=ping", false),
            ("id=9 name=sentinel-0a1b2c3d-pubsub flags=P db=0 cmd=subscribe", false),
            ("id=9 name= flags=N db=1 cmd=set", true),
            ("id=9 name=sentinel-app flags=N db=0 cmd=info", true),
            ("id=9 lib-name=haystackctl-follow name= flags=b db=0 cmd=brpop", true),
            ("id=9 name= flags=P db=0 cmd=subscribe", true),
            ("an unknown format", true),
        ] {
            assert_eq!(may_write(line, [Some(1), Some(2)]), counts, "{line}");
        }
    }

    #[test]
    fn only_the_first_connections_are_named() {
        let mut writers = Writers::default();
        writers
            .add_listed(&"id=9 addr=10.0.0.1:5 laddr=10.0.0.2:6 name= cmd=set\n".repeat(50), [Some(1), None]);
        let text = writers.to_string();
        assert!(text.contains("50 other clients") && text.ends_with("CLIENT LIST shows"), "{text}");
        assert_eq!(text.matches("\n  addr=10.0.0.1:5 cmd=set").count(), NAMED_MAX);
    }
}
