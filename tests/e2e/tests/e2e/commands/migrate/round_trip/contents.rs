//! All that Redis clients can see of a server's data. Reading it shares no code with the tools.

use std::collections::BTreeMap;

use haystack_wire::database::Database;
use haystack_wire::message::data::TTL_MAX_MS;
use redis::{Connection, Value, cmd};

/// Far longer than a test, and shorter than the differences between the times to live that tests set.
const TTL_TOLERANCE_MS: i64 = 30 * 60 * 1000;
const PIPELINE_KEYS: usize = 64;
/// What `XINFO` tells about a server's storage, or derives differently in each version.
const INCIDENTAL: [&str; 4] = ["radix-tree-keys", "radix-tree-nodes", "recorded-first-entry-id", "lag"];

/// What a copy must preserve.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum Detail {
    Full,
    /// Redis cannot set the times of consumers, and newer versions cap a group's count of entries at its stream's.
    Portable,
    /// Like `Portable`, without what Redis 6 does not report.
    Redis6,
}

struct Key {
    kind: String,
    ttl_ms: i64,
    value: Value,
    /// For a hash, the time to live of each field in `value`.
    field_ttls_ms: Vec<i64>,
}

/// The keys by database and name.
pub(in super::super) struct Contents(BTreeMap<(u8, Vec<u8>), Key>);

impl Contents {
    pub(in super::super) fn read(connection: &mut Connection) -> Self {
        let mut keys = BTreeMap::new();
        for database in 0..Database::COUNT {
            match cmd("SELECT").arg(database).exec(connection) {
                Err(error) if error.to_string().contains("cluster mode") => break,
                selected => selected.unwrap(),
            }
            for names in cmd("KEYS").arg("*").query::<Vec<Vec<u8>>>(connection).unwrap().chunks(PIPELINE_KEYS)
            {
                keys.extend(
                    names.iter().map(|name| (database, name.clone())).zip(Key::read_all(connection, names)),
                );
            }
        }
        Self(keys)
    }

    /// Adds the keys of another primary of the same Redis Cluster.
    pub(in super::super) fn join(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    pub(in super::super) fn assert_equal(&self, copy: &Self, detail: Detail, tool: &str) {
        for id @ (database, name) in self.0.keys().chain(copy.0.keys()) {
            let about =
                format!("{tool}: key `{:.80}` of database {database}", name.escape_ascii().to_string());
            let [ours, theirs] = [self, copy].map(|it| it.0.get(id));
            let Some((ours, theirs)) = ours.zip(theirs) else { panic!("{about} is on one side only") };
            assert_eq!(ours.kind, theirs.kind, "{about}");
            let ttls = [ours.ttl_ms, theirs.ttl_ms];
            assert!((ttls[0] - ttls[1]).abs() < TTL_TOLERANCE_MS, "{about} has the times to live {ttls:?}");
            if ours.value != theirs.value {
                let counts = [ours, theirs].map(Key::cached_count);
                assert!(
                    counts.contains(&None) || counts[0] == counts[1],
                    "{about} has the counts {counts:?}"
                );
                let [ours, theirs] = [ours, theirs].map(|key| key.comparable(detail));
                assert!(ours == theirs, "{about} differs: {}", difference(&ours, &theirs));
            }
            for (at, (ours, theirs)) in ours.field_ttls_ms.iter().zip(&theirs.field_ttls_ms).enumerate() {
                let is_equal = (ours - theirs).abs() < TTL_TOLERANCE_MS && ours.signum() == theirs.signum();
                assert!(is_equal, "{about}: field {at} has the times to live {ours} and {theirs}");
            }
        }
    }
}

impl Key {
    fn read_all(connection: &mut Connection, names: &[Vec<u8>]) -> Vec<Self> {
        let mut pipeline = redis::pipe();
        for name in names {
            pipeline.cmd("TYPE").arg(name).cmd("PTTL").arg(name);
        }
        let heads: Vec<(String, i64)> = pipeline.query(connection).unwrap();
        pipeline.clear();
        for (name, (kind, _)) in names.iter().zip(&heads) {
            let words = match &**kind {
                "string" => ["GET", ""],
                "list" => ["LRANGE", "0 -1"],
                "hash" => ["HGETALL", ""],
                "set" => ["SMEMBERS", ""],
                "zset" => ["ZRANGE", "0 -1 WITHSCORES"],
                _ => ["XINFO STREAM", "FULL COUNT 0"],
            };
            let [before, after] = words.map(|words| Vec::from_iter(words.split_whitespace()));
            pipeline.add_command(redis::Cmd::new().arg((before, name, after)).clone());
        }
        let replies: Vec<Value> = pipeline.query(connection).unwrap();
        let key = |(((kind, ttl_ms), reply), name): (((String, i64), Value), &Vec<u8>)| {
            let value = match &*kind {
                "hash" => sorted(reply, 2),
                "set" => sorted(reply, 1),
                "zset" => sorted(parse_scores(reply), 2),
                _ => reply,
            };
            let field_ttls_ms =
                if kind == "hash" { field_ttls(connection, name, &value) } else { Vec::new() };
            Self { kind, ttl_ms: ttl_ms.min(TTL_MAX_MS.cast_signed()), value, field_ttls_ms }
        };
        heads.into_iter().zip(replies).zip(names).map(key).collect()
    }

    /// What PFCOUNT would return without looking at the registers, if this is a HyperLogLog with a valid cache.
    fn cached_count(&self) -> Option<u64> {
        let Value::BulkString(bytes) = &self.value else { return None };
        let cache = bytes.strip_prefix(b"HYLL")?.get(4..)?.first_chunk()?;
        i64::from_le_bytes(*cache).try_into().ok()
    }

    fn comparable(&self, detail: Detail) -> Value {
        match &self.value {
            value if self.kind == "stream" => facts(value, detail, i64::MAX),
            // PFCOUNT caches its result in a HyperLogLog's header. That is no change for an import, so one side may lack it.
            Value::BulkString(bytes) if bytes.starts_with(b"HYLL") && bytes.len() >= 16 => {
                Value::BulkString([&bytes[..8], &bytes[16..]].concat())
            }
            value => value.clone(),
        }
    }
}

/// The times to live of the fields in a reply to `HGETALL`. On a server without the command, no field expires.
fn field_ttls(connection: &mut Connection, name: &[u8], reply: &Value) -> Vec<i64> {
    let fields = Vec::from_iter(reply.as_sequence().unwrap().iter().step_by(2).map(bytes));
    // Such a server repeats the arguments in its error, which the client library can parse only if they are text.
    if cmd("HPTTL").exec(connection).is_err_and(|error| error.to_string().contains("unknown command")) {
        return vec![-1; fields.len()];
    }
    let ttls: Vec<i64> = cmd("HPTTL").arg((name, "FIELDS", fields.len(), &fields)).query(connection).unwrap();
    ttls.into_iter().map(|ms| ms.min(TTL_MAX_MS.cast_signed())).collect()
}

/// Sorts a reply by the first of every `width` items.
fn sorted(reply: Value, width: usize) -> Value {
    let items = reply.into_sequence().unwrap();
    let mut elements = Vec::from_iter(items.chunks(width));
    elements.sort_by_key(|element| bytes(&element[0]));
    Value::Array(elements.concat())
}

/// Servers print scores with different numbers of digits.
fn parse_scores(reply: Value) -> Value {
    let mut items = reply.into_sequence().unwrap();
    for score in items.iter_mut().skip(1).step_by(2) {
        *score = Value::Double(str::from_utf8(bytes(score)).unwrap().parse().unwrap());
    }
    Value::Array(items)
}

fn bytes(value: &Value) -> &[u8] {
    if let Value::BulkString(bytes) = value { bytes } else { panic!("{value:?} is no string") }
}

/// The facts about a stream, a group or a consumer that a copy must preserve. The stream has had `added` entries.
fn facts(reply: &Value, detail: Detail, mut added: i64) -> Value {
    let mut kept = Vec::new();
    for [name, value] in reply.as_sequence().unwrap().as_chunks().0 {
        let value = match (str::from_utf8(bytes(name)).unwrap(), value) {
            (name, _) if INCIDENTAL.contains(&name) => continue,
            // Redis 8 has features of streams that only its own commands use.
            (name, _) if ["idmp-", "pids-", "iids-", "nacked-"].iter().any(|it| name.starts_with(it)) => {
                continue;
            }
            ("seen-time" | "active-time", _) if detail != Detail::Full => continue,
            ("max-deleted-entry-id" | "entries-added" | "entries-read", _) if detail == Detail::Redis6 => {
                continue;
            }
            ("entries-read", Value::Int(read)) if detail == Detail::Portable => Value::Int(added.min(*read)),
            ("entries-added", Value::Int(count)) => {
                added = *count;
                value.clone()
            }
            ("groups" | "consumers", Value::Array(all)) => {
                Value::Array(all.iter().map(|it| facts(it, detail, added)).collect())
            }
            _ => value.clone(),
        };
        kept.extend([name.clone(), value]);
    }
    Value::Array(kept)
}

/// The first place in which two replies differ.
fn difference(ours: &Value, theirs: &Value) -> String {
    let (Value::Array(ours), Value::Array(theirs)) = (ours, theirs) else {
        return format!("{:.200} and {:.200}", format!("{ours:?}"), format!("{theirs:?}"));
    };
    match ours.iter().zip(theirs).position(|(ours, theirs)| ours != theirs) {
        Some(at) => format!("item {at}: {}", difference(&ours[at], &theirs[at])),
        None => format!("{} and {} items", ours.len(), theirs.len()),
    }
}
