//! Fills and trims one list, hash, set or sorted set through a Redis port.

use haystack_wire::rng::Rng;
use redis::{Connection, RedisResult};

use crate::keys::VALUE;

/// The number of elements that one command adds or removes.
const CHUNK: usize = 1000;

/// A Redis data type. Fields and members have 16 bytes. List elements and the values of fields have [`VALUE`] bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    List,
    Hash,
    Set,
    SortedSet,
}

impl Kind {
    /// Every type, with its name on the command line.
    pub(crate) const ALL: [(&str, Self); 4] =
        [("list", Self::List), ("hash", Self::Hash), ("set", Self::Set), ("zset", Self::SortedSet)];
}

/// A key of a server on loopback.
pub(crate) struct Collection {
    pub(crate) port: u16,
    pub(crate) kind: Kind,
    pub(crate) key: String,
}

impl Collection {
    /// Adds or removes elements until there are `wanted`, and returns how many there were before. Only lists and sets
    /// can shrink. Members are named as `redis-benchmark` expands `key:__rand_int__`, and are added in random order.
    pub(crate) fn resize(&self, wanted: u64) -> Result<u64, String> {
        let resize = || {
            let mut connection = redis::Client::open(("127.0.0.1", self.port))?.get_connection()?;
            let found = self.len(&mut connection)?;
            let mut numbers: Vec<u64> = (found.min(wanted)..found.max(wanted)).collect();
            Rng::from_u64(0).shuffle(&mut numbers);
            for numbers in numbers.chunks(CHUNK) {
                if found < wanted {
                    self.add(&mut connection, numbers)?;
                } else {
                    let pop = if self.kind == Kind::List { "RPOP" } else { "SPOP" };
                    redis::cmd(pop).arg(&self.key).arg(numbers.len()).exec(&mut connection)?;
                }
            }
            RedisResult::Ok(found)
        };
        resize().map_err(|error| format!("resizing {} on port {}: {error}", self.key, self.port))
    }

    fn len(&self, connection: &mut Connection) -> RedisResult<u64> {
        let name = match self.kind {
            Kind::List => "LLEN",
            Kind::Hash => "HLEN",
            Kind::Set => "SCARD",
            Kind::SortedSet => "ZCARD",
        };
        redis::cmd(name).arg(&self.key).query(connection)
    }

    fn add(&self, connection: &mut Connection, numbers: &[u64]) -> RedisResult<()> {
        let mut command = redis::cmd(match self.kind {
            Kind::List => "LPUSH",
            Kind::Hash => "HSET",
            Kind::Set => "SADD",
            Kind::SortedSet => "ZADD",
        });
        command.arg(&self.key);
        for number in numbers {
            let member = format!("key:{number:012}");
            let value = format!("{number:v>VALUE$}");
            match self.kind {
                Kind::List => command.arg(value),
                Kind::Hash => command.arg(member).arg(value),
                Kind::Set => command.arg(member),
                Kind::SortedSet => command.arg(number).arg(member),
            };
        }
        command.exec(connection)
    }
}
