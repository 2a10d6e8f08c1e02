//! Fills a store with random commands of every type and size class.

use std::assert_matches;

use haystack_wire::database::Database;
use haystack_wire::layout::part::{PART_BYTES_MAX, PART_ROWS_MAX};
use haystack_wire::layout::sorted_set::ORDERED_BYTES_MAX;
use haystack_wire::layout::stream::groups::NAME_BYTES_MAX;
use haystack_wire::message::client::{DEFAULT_VALUE_LIMIT, KEY_LIMIT, VALUE_LIMIT};
use haystack_wire::message::data::TRANSACTION_BYTES_MAX;
use haystack_wire::message::rows::{EDITED_ROWS_MAX, ROW_BYTES_MAX};
use haystack_wire::rng::Rng;
use redis::{Cmd, Connection, cmd};

/// For each kind of key, commands that `; ` separates. The first adds one element. See [`Generator::word`].
const KINDS: [&str; 8] = [
    "set K V; append K V; setrange K N V; incrby K N; incrbyfloat K N; set K V keepttl; getex K persist",
    "hset K V V; hset K V V V V; hdel K V; hincrby K V N; hsetnx K V V",
    "rpush K V; lpush K V V; linsert K before V V; lset K N V; lrem K 1 V; lpop K; ltrim K 1 -1; lmove K K left right",
    "sadd K V; sadd K V V V; srem K V; smove K K V; sunionstore K K K",
    "zadd K F V; zadd K F V F V; zincrby K F V; zrem K V; zpopmin K; zunionstore K 2 K K",
    "xadd K I V V; xadd K I V V V V; xadd K * V V; xadd K maxlen N * V V; xdel K I; xtrim K maxlen N; xtrim K minid I; \
     xsetid K I; xsetid K I entriesadded N maxdeletedid I; xgroup create K G I mkstream; xgroup create K G 0 mkstream; \
     xgroup create K G $ entriesread N; xgroup setid K G I entriesread N; xgroup destroy K G; xgroup createconsumer K G G; \
     xgroup delconsumer K G G; xreadgroup group G G streams K >; xreadgroup group G G count 1 streams K >; \
     xreadgroup group G G noack streams K >; xreadgroup group G G streams K 0; xack K G I; \
     xclaim K G G 0 I I force time N retrycount N; xclaim K G G 0 I lastid I; xautoclaim K G G 0 0 count 1",
    "pfadd K V; pfadd K; pfadd K V V V; pfcount K; pfmerge K K K",
    "setbit K N 1; setbit K N 0; bitfield K set i64 N N; bitop not K K",
];
/// The kinds up to here are the types.
const TYPES: usize = 6;
const HASH: usize = 1;
const STREAM: usize = 5;
/// Further commands for hashes, if their fields may expire.
const DEADLINES: &str = "hsetex K ex 9000 fields 2 V V V V; hsetex K pxat T fields 1 V V; hexpire K 90000 fields 3 V V V; \
    hpexpireat K T fields 2 V V; hgetex K px 9000000 fields 2 V V; hpersist K fields 3 V V V";
const ANY_KIND: &str =
    "expire K T; pexpire K 9000000; pexpireat K T; persist K; copy K K replace; rename K K";

/// Names and values that a file format or a protocol could mistake for its own syntax.
const TEXTS: [&[u8]; 16] = [
    b"",
    b" ",
    b"a",
    b"7",
    b"-0",
    b"a\tb",
    b"a\r\n",
    b"\0\xff",
    b"\xef\xbb\xbfa",
    b"{\"key\":\"a\"}",
    b"[",
    b"a,b",
    b"set a b",
    b"{a}b",
    b"a{}b",
    b"{haystack.mine}",
];
const NUMBERS: &str = "0 0 1 1 2 3 70 9223372036854775807";
const SCORES: &str = "0 -0 1 -2.5 0.1 inf -inf 5e-324 1.7976931348623157e308 9007199254740993 1e22";
const IDS: &str = "0 0-1 1-1 2-0 2-18446744073709551615 3-1 9223372036854775808-0 MAX";
const MAX_ID: &str = "18446744073709551615-18446744073709551615";
/// As seconds from now and as Unix milliseconds, these lie from 100 years to beyond the longest time to live.
const TIMES: &str = "5000000000000 9007199254740993 9223372036854775807";

/// The lengths at which a name or a value is stored, sent or copied in another way.
const SHORT_LENGTHS: [usize; 2] = [64, ORDERED_BYTES_MAX];
const MEDIUM_LENGTHS: [usize; 2] = [KEY_LIMIT, PART_BYTES_MAX];
const LONG_LENGTHS: [usize; 5] = [1 << 20, VALUE_LIMIT, ROW_BYTES_MAX, TRANSACTION_BYTES_MAX, 4 << 20];

const DATABASES: [u8; 4] = [0, 0, 1, 15];
const SMALL_COMMANDS: usize = 1500;

pub(in super::super) struct Generator<'a> {
    rng: Rng,
    connection: &'a mut Connection,
    /// The names of the keys that `K` chooses from.
    keys: Vec<Vec<u8>>,
    /// Whether the server is a real Redis. Old ones crash on the largest offsets, and all repeat binary names in their
    /// errors, which the client library cannot parse.
    is_redis: bool,
    /// Whether the fields of hashes get deadlines.
    pub(in super::super) has_deadlines: bool,
}

impl<'a> Generator<'a> {
    pub(in super::super) fn new(seed: u64, connection: &'a mut Connection) -> Self {
        Self { rng: Rng::from_u64(seed), connection, keys: Vec::new(), is_redis: false, has_deadlines: false }
    }

    /// Runs commands that `; ` or line feeds separate. All must succeed.
    pub(in super::super) fn run_script(&mut self, script: &str) {
        let lines = script.lines().filter(|line| !line.is_empty() && !line.starts_with("--"));
        for template in lines.flat_map(|line| line.split("; ")) {
            self.command(template)
                .exec(self.connection)
                .unwrap_or_else(|error| panic!("{template}: {error}"));
        }
    }

    pub(in super::super) fn fill(&mut self) {
        let longest = self.below(TYPES);
        for kind in 0..TYPES {
            let long = self.pick(&LONG_LENGTHS);
            for length in MEDIUM_LENGTHS.into_iter().chain([long]) {
                let length = self.around(length);
                self.add_value(kind, length);
            }
            let count = self.pick(&[PART_ROWS_MAX, 2 * PART_ROWS_MAX]);
            let count = self.around(count);
            self.add_elements(kind, count);
        }
        self.add_value(longest, DEFAULT_VALUE_LIMIT);
        DATABASES.into_iter().for_each(|database| self.add_small_keys(database));
    }

    /// Adds a collection with more rows than one log entry can change.
    pub(in super::super) fn add_huge_collection(&mut self) {
        let kind = 1 + self.below(TYPES - 1);
        self.add_elements(kind, EDITED_ROWS_MAX + 1);
    }

    fn add_small_keys(&mut self, database: u8) {
        let longest = KEY_LIMIT - Database::new(database).unwrap().prefix().len();
        let mut names = Vec::from_iter(TEXTS.map(Vec::from).into_iter().chain([self.text(longest)]));
        names.extend((0..30).map(|number| format!("{number}").into_bytes()));
        self.rng.shuffle(&mut names);
        self.run_script(&format!("select {database}"));
        for _ in 0..SMALL_COMMANDS / DATABASES.len() {
            // Streams have the most states.
            let kind = if self.rng.chance(0.4) { STREAM } else { self.below(KINDS.len()) };
            self.keys = names.iter().skip(kind).step_by(KINDS.len()).cloned().collect();
            self.run_any(kind);
        }
    }

    /// Runs a random command on one of a few keys of a real Redis, whose names begin with `tag`.
    pub(in super::super) fn change_small_key(&mut self, databases: &[u8], tag: &str) {
        self.is_redis = true;
        let database = self.pick(databases);
        self.run_script(&format!("select {database}"));
        let kind = if self.rng.chance(0.3) { STREAM } else { self.below(KINDS.len()) };
        self.keys = Vec::from_iter((0..6).map(|number| format!("{tag}{kind}:{number}").into_bytes()));
        if self.rng.chance(0.05) {
            let template = self.pick(&["del K", "unlink K K", "pexpire K 1"]);
            return self.run_script(template);
        } else if self.has_deadlines && kind == HASH && self.rng.chance(0.2) {
            let lifetime = 1 + self.below(50);
            return self.run_script(&format!("hsetex K px {lifetime} fields 1 V V"));
        }
        self.run_any(kind);
    }

    /// Runs a random command. Many do not suit their key's state, and fail.
    fn run_any(&mut self, kind: usize) {
        let templates = match kind {
            _ if self.rng.chance(0.1) => ANY_KIND,
            HASH if self.has_deadlines && self.rng.chance(0.5) => DEADLINES,
            _ => KINDS[kind],
        };
        let template = self.pick(&Vec::from_iter(templates.split("; ")));
        if let Err(error) = self.command(template).exec(self.connection) {
            assert_matches!(
                error.code(),
                Some("ERR" | "WRONGTYPE" | "NOGROUP" | "BUSYGROUP"),
                "{template}: {error}"
            );
        }
    }

    /// Chooses a new key in a random database for `K`.
    fn begin_key(&mut self) {
        let database = self.pick(&DATABASES);
        self.run_script(&format!("select {database}"));
        self.keys = vec![format!("{:x}", self.rng.u64()).into_bytes()];
    }

    /// Creates a key with a value, field or member of this length, perhaps among short ones.
    fn add_value(&mut self, kind: usize, length: usize) {
        self.begin_key();
        let add = if kind == HASH && self.has_deadlines && self.rng.chance(0.7) {
            "hsetex K ex 9000 fields 1 V V".to_owned()
        } else {
            KINDS[kind].split("; ").next().unwrap().replace(" I ", " * ")
        };
        let (before, after) =
            if self.rng.chance(0.5) { add.split_once('V') } else { add.rsplit_once('V') }.unwrap();
        let long = format!("{before}x{length}{after}");
        let script = if kind > 0 && self.rng.chance(0.5) { format!("{add}; {long}; {add}") } else { long };
        self.run_script(&script);
        if self.rng.chance(0.3) {
            self.run_script("expire K 9000");
        }
    }

    /// Creates a collection with this many elements. For strings, it creates a quarter as many keys.
    fn add_elements(&mut self, kind: usize, count: usize) {
        self.begin_key();
        let key = self.keys[0].clone();
        let names = Vec::from_iter((0..count).map(|number| format!("{number}:{}", self.rng.below(1000))));
        let mut pipeline = redis::pipe();
        for names in names.chunks(PART_ROWS_MAX) {
            let pairs = Vec::from_iter((0..).zip(names));
            match kind {
                0 => {
                    pipeline.cmd("mset").arg(Vec::from_iter(names.iter().step_by(4).map(|name| (name, name))))
                }
                1 => pipeline.cmd("hset").arg(&key).arg(Vec::from_iter(names.iter().zip(0..))),
                2 => pipeline.cmd("lpush").arg(&key).arg(names),
                3 => pipeline.cmd("sadd").arg(&key).arg(names),
                4 => pipeline.cmd("zadd").arg(&key).arg(pairs),
                _ => {
                    pairs.iter().fold(&mut pipeline, |all, pair| all.cmd("xadd").arg(&key).arg("*").arg(pair))
                }
            };
            if kind == HASH && self.has_deadlines {
                let fields = Vec::from_iter(names.iter().step_by(self.pick(&[1, 3, PART_ROWS_MAX])));
                let seconds = self.pick(&[9000, 90_000]);
                pipeline.cmd("hexpire").arg((&key, seconds, "fields", fields.len(), fields));
            }
        }
        pipeline.exec(self.connection).unwrap();
        if kind == STREAM {
            let pending = self.around(PART_ROWS_MAX - 2);
            self.run_script(&format!(
                "xgroup create K all 0; xreadgroup group all G count {pending} streams K >"
            ));
        }
        if self.rng.chance(0.5) {
            self.run_any(kind);
        }
    }

    fn command(&mut self, template: &str) -> Cmd {
        let mut words = template.split(' ');
        let mut command = cmd(words.next().unwrap());
        for word in words {
            command.arg(self.word(word));
        }
        command
    }

    /// Expands a word of a template. `x70` stands for 70 bytes.
    fn word(&mut self, word: &str) -> Vec<u8> {
        let choices = match word {
            "K" => {
                let at = self.below(self.keys.len());
                return self.keys[at].clone();
            }
            "V" if self.rng.chance(0.9) => return self.pick(&TEXTS).to_vec(),
            "V" => {
                let length = self.pick(&SHORT_LENGTHS);
                let length = self.around(length);
                return self.text(length);
            }
            "G" => {
                return self
                    .pick(&[
                        &b"g"[..],
                        b"g",
                        b"g",
                        b"",
                        &[if self.is_redis { b'n' } else { 0xff }; NAME_BYTES_MAX],
                    ])
                    .to_vec();
            }
            "EMPTY" => return Vec::new(),
            "BINARY" => return b"\0\t\r\n\xff".to_vec(),
            "MAX" => return MAX_ID.into(),
            "N" if self.is_redis => "0 0 1 1 2 3 70",
            "N" => NUMBERS,
            "F" => SCORES,
            "I" => IDS,
            "T" => TIMES,
            _ => {
                return match word.strip_prefix('x').and_then(|length| length.parse().ok()) {
                    Some(length) => self.text(length),
                    None => word.into(),
                };
            }
        };
        let choice = self.pick(&Vec::from_iter(choices.split(' ')));
        self.word(choice)
    }

    /// Text or binary data, with a period that divides no buffer's size.
    fn text(&mut self, length: usize) -> Vec<u8> {
        let mut period = self.rng.bytes::<61>();
        if self.rng.chance(0.5) {
            period = period.map(|byte| b' ' + byte % 95);
        }
        let mut text = period.repeat(length.div_ceil(period.len()));
        text.truncate(length);
        text
    }

    /// A number at a threshold, next to it, or below it by about the size of a header.
    fn around(&mut self, threshold: usize) -> usize {
        let header = self.below(64);
        self.pick(&[threshold - header, threshold - 1, threshold, threshold + 1])
    }

    fn below(&mut self, bound: usize) -> usize {
        self.rng.below(bound as u64) as usize
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }
}
