//! The table of Redis workloads. `zones` and `redis` take any row in `--workloads`, and a ratio of `costs` may name any.
//!
//! A new workload is one row, such as `read("strlen", "STRLEN <record:0..1000>")`. [`Workload`] has the further options.

use std::sync::LazyLock;
use std::time::Duration;

use redis::Script;

use crate::fill::expiring_set;
use crate::keys::VALUE;

/// The number of records that reads and transactions use. A store must hold them beforehand, or the reads miss.
pub(crate) const WORKING_SET: u64 = 10_000;
/// The bytes per second for which a workload that adds data gets room.
const ADDED_BYTES_PER_S: f64 = 4e6;

/// A transaction on three keys, as RQ enqueues a job.
const RQ_MULTI: &str = "MULTI; SADD rq:queues rq:queue:default; HSET rq:job:<unique> status queued; \
    HSET rq:job:<unique> origin default data <value>; RPUSH rq:queue:default <unique>; EXEC";
const RATE_LIMIT: &str = "local count = redis.call('INCR', KEYS[1])
    if count == 1 then redis.call('PEXPIRE', KEYS[1], 60000) end
    return count";
/// Takes the next task, follows it to its owner and the owner's plan, and charges the owner.
const CHARGE: &str = "local task = redis.call('LMOVE', KEYS[1], KEYS[1], 'RIGHT', 'LEFT')
    local owner = 'owner:' .. redis.call('HGET', 'task:' .. task, 'owner')
    return redis.call('HINCRBY', owner, 'spent', redis.call('GET', 'plan:' .. redis.call('HGET', owner, 'plan')))";
const TASKS: u32 = 500;
/// Members per command that fills a sorted set.
const DUE_BATCH: u32 = 2000;

/// Tables list their rows in this order.
pub(crate) static WORKLOADS: LazyLock<Vec<Workload>> = LazyLock::new(|| {
    let get = |name| Workload { needs: needs("string", "SET string <value>"), ..read(name, "GET string") };
    let set = |name| write(name, "SET string <value>");
    let record = format!("<record:0..{WORKING_SET}>");
    let job = format!("job:<random:0..{WORKING_SET}>");
    vec![
        Workload { driver: Driver::Strings("GET"), ..get("get") },
        Workload { clients: Clients::Nearest, ..get("near-get") },
        Workload { clients: Clients::Farthest, ..get("far-get") },
        Workload { driver: Driver::Strings("SET"), ..set("set") },
        Workload { driver: Driver::Strings("SET"), depth: 16, ..set("set-p16") },
        Workload { driver: Driver::Strings("GET"), depth: 16, ..get("get-p16") },
        write("incr", "INCR counter"),
        Workload { driver: Driver::Hashes, ..add("hset", "HSET hash <unique> <value>") },
        add("zadd", "ZADD zset <unique> <unique>"),
        Workload { backlog: backlog("ZCARD due", &due_members()), ..write("zpopmin", "ZPOPMIN due") },
        add("xadd", "XADD stream * field <value>"),
        consumer_group("group", "jobs"),
        consumer_group("own-group", "jobs:<client>"),
        add("rq-multi", RQ_MULTI),
        write("watch", "WATCH inode:<client> -> MULTI; SET inode:<client> <value>; INCR used; EXEC"),
        script("rate-limit", RATE_LIMIT, "1 limit"),
        Workload { needs: needs("tasks", &tasks()), ..script("dependent-reads", CHARGE, "1 tasks") },
        // A server may not have noticed yet that the workers of the previous measurement are gone, so the queue is new.
        Workload {
            worker: Some("BRPOP queue:<measurement> 0"),
            ..write("brpop", "LPUSH queue:<measurement> @<client>@<value>")
        },
        Workload { clients: Clients::One, depth: 100, ..write("pipeline", "SET key:<index> <value>") },
        Workload {
            clients: Clients::One,
            depth: 48,
            driver: Driver::SharedConnection,
            ..write(
                "shared-multi",
                "MULTI; INCR limit:<index>; PEXPIRE limit:<index> <random:60000..70000>; EXEC",
            )
        },
        Workload { driver: Driver::BullMq, backlog: backlog("LLEN bull:mail:wait", ""), ..add("bullmq", "") },
        expiring_sets("set-ex", WORKING_SET),
        expiring_sets("set-ex-1k", 1000),
        expiring_sets("set-ex-1m", 1_000_000),
        // At this depth, the cost of applying a write outweighs that of its round of consensus. Overwriting the first
        // record would remove the only time to live of a store that has just that one.
        Workload {
            depth: 64,
            ..write("set-records", &format!("SET <record:1..{}> <noise:100>", WORKING_SET + 1))
        },
        Workload { depth: 16, ..read("get-records", &format!("GET {record}")) },
        read("mget", &format!("MGET {}", [record.as_str(); 20].join(" "))),
        write(
            "multi",
            &format!(
                "MULTI; HSET {job} data <noise:100>; SADD queues default; LPUSH queue {job}; LTRIM queue 0 99; EXEC"
            ),
        ),
    ]
});

/// One row. Its commands are templates for an [`Encoder`](crate::client::Encoder).
pub(crate) struct Workload {
    /// Its name on the command line.
    pub(crate) name: String,
    /// The templates of one operation. Each is sent once the previous one has succeeded. Only the first may get a null array.
    pub(crate) steps: Vec<String>,
    /// How often each step is repeated in its pipeline.
    pub(crate) depth: usize,
    pub(crate) clients: Clients,
    pub(crate) driver: Driver,
    /// Whether the commands only read, so that no WAIT follows them.
    pub(crate) is_read: bool,
    /// Whether the store grows for as long as the workload runs.
    adds_data: bool,
    /// A script that is loaded first.
    pub(crate) script: Option<Script>,
    /// A key that each client needs, and the commands that create it if it is missing.
    pub(crate) needs: Option<(String, String)>,
    /// If the workload consumes elements: the command that counts them, and the one that adds some.
    pub(crate) backlog: Option<(&'static str, String)>,
    /// The command with which as many workers as clients block for jobs. An operation then lasts until a worker has its
    /// job, which must contain `@<client>@`.
    pub(crate) worker: Option<&'static str>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Clients {
    All,
    One,
    /// One client, in the zone in which it is fastest, or slowest.
    Nearest,
    Farthest,
}

/// The program that sends the commands.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Driver {
    /// This program's client.
    Own,
    /// The same, except that the rates of `redis` come from this test of `valkey-benchmark`, on a million keys.
    Strings(&'static str),
    /// The same, except that those rates come from HSETs of `valkey-benchmark`, on a small hash and on a large one.
    Hashes,
    /// The same, except that in `zones` independent callers send the transactions over one connection of ioredis.
    SharedConnection,
    /// The library, which also adds its backlog.
    BullMq,
}

impl Driver {
    /// Whether `zones` runs a Node.js library.
    pub(crate) const fn is_library(self) -> bool {
        matches!(self, Self::SharedConnection | Self::BullMq)
    }
}

impl Workload {
    /// An estimate of the bytes that the workload adds to a store in this time.
    pub(crate) fn added_bytes(&self, time: Duration) -> u64 {
        if self.adds_data { (time.as_secs_f64() * ADDED_BYTES_PER_S) as u64 } else { 0 }
    }
}

pub(crate) fn names() -> Vec<&'static str> {
    WORKLOADS.iter().map(|workload| workload.name.as_str()).collect()
}

/// The rows that have one of these names.
pub(crate) fn named(names: &[String]) -> Vec<&'static Workload> {
    WORKLOADS.iter().filter(|workload| names.contains(&workload.name)).collect()
}

/// A workload that overwrites its data. The steps of `commands` are separated by ` -> `.
fn write(name: &str, commands: &str) -> Workload {
    Workload {
        name: name.to_owned(),
        steps: commands.split(" -> ").map(str::to_owned).collect(),
        depth: 1,
        clients: Clients::All,
        driver: Driver::Own,
        is_read: false,
        adds_data: false,
        script: None,
        needs: None,
        backlog: None,
        worker: None,
    }
}

fn read(name: &str, commands: &str) -> Workload {
    Workload { is_read: true, ..write(name, commands) }
}

fn add(name: &str, commands: &str) -> Workload {
    Workload { adds_data: true, ..write(name, commands) }
}

/// Calls a script. The `arguments` begin with the number of keys.
fn script(name: &str, source: &str, arguments: &str) -> Workload {
    let script = Script::new(source);
    let call = format!("EVALSHA {} {arguments}", script.get_hash());
    Workload { script: Some(script), ..write(name, &call) }
}

fn needs(key: &str, commands: &str) -> Option<(String, String)> {
    Some((key.to_owned(), commands.to_owned()))
}

fn backlog(count: &'static str, refill: &str) -> Option<(&'static str, String)> {
    Some((count, refill.to_owned()))
}

/// XADD, XREADGROUP and XACK in turn. Every client adds an entry before it reads one, so the read does not have to wait.
fn consumer_group(name: &str, stream: &str) -> Workload {
    // Line 7 of XREADGROUP's reply holds the first entry's ID.
    let commands = format!(
        "XADD {stream} * field <value> -> XREADGROUP GROUP workers <client> COUNT 1 BLOCK 1000 STREAMS {stream} > \
         -> XACK {stream} workers <reply:7>"
    );
    let create = format!("XGROUP CREATE {stream} workers 0 MKSTREAM");
    Workload { needs: needs(stream, &create), ..add(name, &commands) }
}

/// Pipelines that overwrite the first `keys` records, or create them.
fn expiring_sets(name: &str, keys: u64) -> Workload {
    Workload { depth: 16, ..write(name, &expiring_set(&format!("<record:0..{keys}>"), VALUE)) }
}

fn due_members() -> String {
    let members = (0..DUE_BATCH).map(|score| format!(" {score} <unique>:{score}"));
    format!("ZADD due{}", String::from_iter(members))
}

/// The data of [`CHARGE`].
fn tasks() -> String {
    let task = |n| format!("LPUSH tasks {n}; HSET task:{n} owner {n}; HSET owner:{n} plan {}; ", n % 3);
    format!("MULTI; MSET plan:0 1 plan:1 2 plan:2 3; {}EXEC", String::from_iter((0..TASKS).map(task)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Encoder;

    #[test]
    fn every_row_has_its_own_name_and_valid_templates() {
        let mut encoder = Encoder::new();
        encoder.reply = b"line\r\n".repeat(10);
        for workload in WORKLOADS.iter() {
            assert_eq!(named(std::slice::from_ref(&workload.name)).len(), 1, "{}", workload.name);
            let needs = workload.needs.iter().flat_map(|(key, commands)| [key, commands]);
            let refill = workload.backlog.iter().map(|(_, refill)| refill);
            let templates = workload.steps.iter().chain(needs).chain(refill).map(String::as_str);
            for template in templates.chain(workload.worker) {
                assert!(encoder.pipeline([template]).is_ok(), "{template}");
            }
        }
    }
}
