//! The commands of each workload, and the data that they need.

use std::sync::LazyLock;

use redis::{Connection, Script, cmd};

use super::Fallible;
use crate::hosts::HOSTS;
use crate::keys::VALUE;

const LIMIT: &str = "local count = redis.call('INCR', KEYS[1])
    if count == 1 then redis.call('PEXPIRE', KEYS[1], 60000) end
    return count";
/// Takes the next task, follows it to its owner and the owner's plan, and charges the owner.
const CHAIN: &str = "local task = redis.call('LMOVE', KEYS[1], KEYS[1], 'RIGHT', 'LEFT')
    local owner = 'owner:' .. redis.call('HGET', 'task:' .. task, 'owner')
    return redis.call('HINCRBY', owner, 'spent', redis.call('GET', 'plan:' .. redis.call('HGET', owner, 'plan')))";
static SCRIPTS: LazyLock<[Script; 2]> = LazyLock::new(|| [LIMIT, CHAIN].map(Script::new));
const TASKS: u32 = 500;
/// Members per command that fills a sorted set.
const FILL: u32 = 2000;
/// The line of XREADGROUP's reply that holds the first entry's ID.
const ID_LINE: usize = 7;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Workload {
    Get,
    /// GET from one client, in the zone in which it is fastest, or slowest.
    NearGet,
    FarGet,
    Set,
    Incr,
    Hset,
    Zadd,
    Zpopmin,
    Xadd,
    /// XADD, XREADGROUP and XACK in turn, on a stream that all clients share.
    Group,
    /// The same, with a stream for each client.
    OwnGroup,
    Multi,
    /// WATCH of a key of the client's own, then a transaction on that key and a shared counter.
    Watch,
    Limit,
    Chain,
    Brpop,
    Pipeline,
    BullMq,
}

/// Every workload, with its name on the command line.
pub(super) const WORKLOADS: [(&str, Workload); 18] = [
    ("get", Workload::Get),
    ("near-get", Workload::NearGet),
    ("far-get", Workload::FarGet),
    ("set", Workload::Set),
    ("incr", Workload::Incr),
    ("hset", Workload::Hset),
    ("zadd", Workload::Zadd),
    ("zpopmin", Workload::Zpopmin),
    ("xadd", Workload::Xadd),
    ("group", Workload::Group),
    ("own-group", Workload::OwnGroup),
    ("rq-multi", Workload::Multi),
    ("watch", Workload::Watch),
    ("rate-limit", Workload::Limit),
    ("dependent-reads", Workload::Chain),
    ("brpop", Workload::Brpop),
    ("pipeline", Workload::Pipeline),
    ("bullmq", Workload::BullMq),
];

impl Workload {
    pub(super) const fn is_read(self) -> bool {
        matches!(self, Self::Get | Self::NearGet | Self::FarGet)
    }

    /// Whether the store grows for as long as the workload runs.
    pub(super) const fn adds_data(self) -> bool {
        matches!(
            self,
            Self::Hset | Self::Zadd | Self::Xadd | Self::Group | Self::OwnGroup | Self::Multi | Self::BullMq
        )
    }

    /// One operation, with a command on each line. A job for a blocked worker goes to `queue`, and names its client.
    pub(super) fn commands(self, client: usize, unique: u64, queue: &str) -> String {
        let value = "v".repeat(VALUE);
        match self {
            Self::Get | Self::NearGet | Self::FarGet => "GET string".to_owned(),
            Self::Set => format!("SET string {value}"),
            Self::Incr => "INCR counter".to_owned(),
            Self::Hset => format!("HSET hash {unique} {value}"),
            Self::Zadd => format!("ZADD zset {unique} {unique}"),
            Self::Zpopmin => "ZPOPMIN due".to_owned(),
            Self::Xadd => format!("XADD stream * field {value}"),
            Self::Group | Self::OwnGroup => format!("XADD {} * field {value}", self.stream(client)),
            Self::Multi => format!(
                "MULTI\nSADD rq:queues rq:queue:default\nHSET rq:job:{unique} status queued\n\
                 HSET rq:job:{unique} origin default data {value}\nRPUSH rq:queue:default {unique}\nEXEC"
            ),
            Self::Watch => format!("WATCH inode:{client}"),
            Self::Limit => format!("EVALSHA {} 1 limit", SCRIPTS[0].get_hash()),
            Self::Chain => format!("EVALSHA {} 1 tasks", SCRIPTS[1].get_hash()),
            Self::Brpop => format!("LPUSH {queue} @{client}@{value}"),
            Self::Pipeline => {
                (0..100).map(|key| format!("SET key:{key} {value}")).collect::<Vec<_>>().join("\n")
            }
            Self::BullMq => unreachable!("the library sends its own commands"),
        }
    }

    /// The command with which an operation continues after the successful `reply`, if any.
    pub(super) fn follow_up(self, client: usize, reply: &str) -> Fallible<Option<String>> {
        if self == Self::Watch && reply.contains("*-1") {
            return Err("EXEC was aborted, although no other client writes its key".into());
        }
        if self == Self::Watch && !reply.contains("QUEUED") {
            return Ok(Some(format!("MULTI\nSET inode:{client} {}\nINCR used\nEXEC", "v".repeat(VALUE))));
        }
        if !matches!(self, Self::Group | Self::OwnGroup) || reply.starts_with(":1\r") {
            return Ok(None);
        }
        let stream = self.stream(client);
        if reply.starts_with('$') {
            // Every client adds an entry before it reads one, so the read does not have to wait.
            return Ok(Some(format!(
                "XREADGROUP GROUP workers {client} COUNT 1 BLOCK 1000 STREAMS {stream} >"
            )));
        }
        let id = reply.lines().nth(ID_LINE).ok_or_else(|| format!("unexpected reply {reply:?}"))?;
        Ok(Some(format!("XACK {stream} workers {id}")))
    }

    fn stream(self, client: usize) -> String {
        if self == Self::OwnGroup { format!("jobs:{client}") } else { "jobs".to_owned() }
    }

    /// Stores what the commands read. `connect` opens a connection in a zone.
    pub(super) fn prepare(
        self,
        connect: impl Fn(u16) -> Fallible<Connection>,
        clients: u16,
        backlog: u64,
    ) -> Fallible<()> {
        if matches!(self, Self::Limit | Self::Chain) {
            for zone in 0..HOSTS {
                SCRIPTS[usize::from(self == Self::Chain)].load(&mut connect(zone)?)?;
            }
        }
        let connection = &mut connect(0)?;
        match self {
            Self::Get | Self::NearGet | Self::FarGet => {
                cmd("SET").arg("string").arg("v".repeat(VALUE)).exec(connection)?
            }
            Self::Zpopmin => {
                while self.backlog(connection)? < Some(backlog) {
                    let prefix = getrandom::u32()?;
                    let members: Vec<_> =
                        (0..FILL).map(|score| (score, format!("{prefix:x}:{score}"))).collect();
                    cmd("ZADD").arg("due").arg(members).exec(connection)?;
                }
            }
            Self::Group | Self::OwnGroup => {
                for stream in (0..usize::from(clients)).map(|client| self.stream(client)) {
                    if !cmd("EXISTS").arg(&stream).query::<bool>(connection)? {
                        cmd("XGROUP")
                            .arg(&["CREATE", &stream, "workers", "0", "MKSTREAM"])
                            .exec(connection)?;
                    }
                }
            }
            Self::Chain if !cmd("EXISTS").arg("tasks").query::<bool>(connection)? => {
                let mut all = redis::pipe();
                all.atomic().mset(&[("plan:0", 1), ("plan:1", 2), ("plan:2", 3)]);
                for task in 0..TASKS {
                    all.lpush("tasks", task).hset(format!("task:{task}"), "owner", task);
                    all.hset(format!("owner:{task}"), "plan", task % 3);
                }
                all.exec(connection)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// The number of elements that are left, if this workload consumes them.
    pub(super) fn backlog(self, connection: &mut Connection) -> Fallible<Option<u64>> {
        Ok(match self {
            Self::Zpopmin => cmd("ZCARD").arg("due").query(connection)?,
            Self::BullMq => cmd("LLEN").arg("bull:mail:wait").query(connection)?,
            _ => None,
        })
    }
}
