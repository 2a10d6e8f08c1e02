//! The data that a cluster must keep: many strings, and a collection of each type.

use std::ops::Range;

use super::Subject;
use crate::redis_port::raw::{Raw, check, each, load, run};

/// The keys of one command.
const BATCH: usize = 1000;
/// More elements than a gateway reads of a collection in advance.
const ELEMENTS: usize = 300;
/// For each type, the command that adds elements, one element, and the command that reads all. `@` stands for the prefix,
/// and `#` for the element's number.
const COLLECTIONS: [(&str, &str, &str); 4] = [
    ("HSET @hash", "f# v#", "HGETALL @hash"),
    ("RPUSH @list", "e#", "LRANGE @list 0 -1"),
    ("SADD @set", "m#", "SMEMBERS @set"),
    ("ZADD @zset", "# m#", "ZRANGE @zset 0 -1 WITHSCORES"),
];

/// All keys with one prefix in one database.
#[derive(Clone, Copy)]
pub(super) struct Contents {
    pub(super) db: u8,
    pub(super) prefix: &'static str,
    pub(super) strings: usize,
}

fn value(number: usize) -> String {
    format!("{number:x<100}")
}

impl Contents {
    pub(super) const fn small(db: u8, prefix: &'static str) -> Self {
        Self { db, prefix, strings: 200 }
    }

    fn batches(self) -> impl Iterator<Item = Range<usize>> {
        (0..self.strings).step_by(BATCH).map(move |first| first..self.strings.min(first + BATCH))
    }

    /// The keys of a batch share a hash tag, which spares a large store the cost of transactions across partitions.
    fn key(self, number: usize) -> String {
        format!("{}{{{}}}{number}", self.prefix, number / BATCH)
    }

    pub(super) fn write(self, redis: &mut Raw) {
        check(redis, &format!("SELECT {}", self.db), "+OK");
        for batch in self.batches() {
            let pairs =
                String::from_iter(batch.map(|number| format!(" {} {}", self.key(number), value(number))));
            check(redis, &format!("MSET{pairs}"), "+OK");
        }
        for (add, element, _) in COLLECTIONS {
            load(redis, &add.replace('@', self.prefix), element, ELEMENTS);
        }
        check(redis, &format!("XADD {}stream 1-1 f v", self.prefix), "$3 1-1");
    }

    pub(super) fn check(self, redis: &mut Raw) {
        let prefix = self.prefix;
        check(redis, &format!("SELECT {}", self.db), "+OK");
        for batch in self.batches() {
            let keys = String::from_iter(batch.clone().map(|number| self.key(number) + " "));
            let reply = run(redis, &format!("MGET {keys}"));
            assert_eq!(reply.items.len(), batch.len(), "{reply}");
            for (number, item) in batch.zip(reply.items) {
                assert_eq!(item.body, value(number), "{}", self.key(number));
            }
        }
        for (_, element, read) in COLLECTIONS {
            let read = read.replace('@', prefix);
            let mut found = Vec::from_iter(run(redis, &read).items.into_iter().map(|item| item.body));
            let mut written = Vec::from_iter(each(ELEMENTS, element).split_whitespace().map(str::to_owned));
            if !read.starts_with("LRANGE") {
                found.sort();
                written.sort();
            }
            assert_eq!(found, written, "{read}");
        }
        check(redis, &format!("XRANGE {prefix}stream - +"), "*1 *2 $3 1-1 *2 $1 f $1 v");
    }

    const fn keys(self) -> usize {
        self.strings + COLLECTIONS.len() + 1
    }
}

/// Checks that every daemon serves all data, and that the cluster has no further keys.
pub(super) fn check_all(subject: &Subject) {
    for daemon in 0..subject.store.ports.len() {
        let redis = &mut subject.store.raw(daemon);
        for contents in &subject.contents {
            contents.check(redis);
            let in_database = subject.contents.iter().filter(|other| other.db == contents.db);
            let with_deadlines = if contents.db == 0 { subject.deadlines.len() } else { 0 };
            let keys = with_deadlines + in_database.map(|other| other.keys()).sum::<usize>();
            check(redis, "DBSIZE", &format!(":{keys}"));
        }
    }
}
