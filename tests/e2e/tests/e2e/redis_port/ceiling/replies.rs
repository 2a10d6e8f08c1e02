//! A command allocates only the memory that it has reserved, however far its reply or its writes expand its data.

use std::io::{self, BufRead as _, BufReader, Read as _};
use std::net::TcpStream;

use super::super::Store;
use super::super::raw::{Raw, encode};
use super::in_containers;

const CEILING_MIB: u64 = 256;
/// The elements of each collection. They are too many for the ordinary lane.
const N: u64 = 40_000;
const LONG_BYTES: u64 = 16 << 20;
/// Returns the number of strings and numbers in a command's reply, or the reply if it is a number.
const COUNT_SCRIPT: &str = "local function count(reply) if type(reply) ~= 'table' or reply.ok then return 1 end \
    local sum = 0 for _, item in ipairs(reply) do sum = sum + count(item) end return sum end \
    local reply for _ = 1, ARGV[1] do reply = redis.call(unpack(ARGV, 2)) end \
    return type(reply) == 'number' and reply or count(reply)";

/// A command, its result as [`COUNT_SCRIPT`] gives it, and whether it must be answered outside a script.
/// `TEXT*N` repeats the words between the commas of `TEXT`.
const CASES: &[(&str, u64, bool)] = &[
    ("XRANGE x - +", 41 * N, true),
    ("XREVRANGE x + -", 41 * N, true),
    ("XREAD STREAMS x 0", 1 + 41 * N, true),
    ("XREAD STREAMS x*40 0*40", 40 * (1 + 41 * N), false),
    ("XREADGROUP GROUP g c COUNT 5000 STREAMS x 0", 1 + 41 * 5000, true),
    ("XINFO STREAM x FULL COUNT 0", 37 + 41 * N + 7 * 10_000, true),
    ("XPENDING x g - + 1000000", 4 * 10_000, true),
    ("XCLAIM x g c 0 1-1*5000", 41 * 5000, true),
    ("LRANGE l 0 -1", N, true),
    ("LPOS l same COUNT 0", N, true),
    ("HGETALL h", 2 * N, true),
    ("HMGET h 1*5000", 5000, true),
    ("SMEMBERS s", N, true),
    ("ZRANGE z 0 -1 WITHSCORES", 2 * N, true),
    ("SUNION s s", N, true),
    ("SUNION s*45", N, false),
    ("ZUNION 2 z s WITHSCORES", 2 * N, true),
    ("SUNIONSTORE out s s", N, true),
    ("ZUNIONSTORE out 2 z s", N, true),
    ("SORT s BY nosort GET,#*45", 45 * N, false),
    ("SORT l BY nosort GET wide:*", N, false),
    ("SORT s BY nosort GET a:* GET b:* GET c:* GET d:* GET e:* GET f:*", 6 * N, false),
    ("SRANDMEMBER s -2000000", 2_000_000, false),
    ("SRANDMEMBER wide -3000", 3000, false),
    ("HRANDFIELD h -2000000 WITHVALUES", 4_000_000, false),
    ("ZRANDMEMBER z -2000000 WITHSCORES", 4_000_000, false),
    ("GET long", 1, true),
    ("MGET long*20", 20, true),
    ("MGET wide:same*3000", 3000, false),
    ("KEYS fill:*", 700, true),
    ("SCAN 0 MATCH fill:* COUNT 1000000000", 701, true),
    ("BITFIELD out SET,u8,#16777215,1*1000", 1000, true),
    ("BITOP XOR out long long", LONG_BYTES, true),
    ("SETRANGE out 16777215 x", LONG_BYTES, true),
    ("SETBIT out 134217727 0", 0, true),
    ("COPY h out REPLACE", 1, true),
    ("COPY long out REPLACE", 1, true),
    ("PFMERGE out counter*3000", 1, true),
];

struct Client(BufReader<TcpStream>);

impl Client {
    /// Reads a reply without keeping it. Returns its result as [`COUNT_SCRIPT`] gives it, or its error.
    fn result(&mut self, counts_numbers: bool) -> Result<u64, String> {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        match (&line[..1], line[1..].trim_end().parse::<u64>()) {
            ("-", _) => Err(line),
            (":", Ok(number)) if !counts_numbers => Ok(number),
            ("$", Ok(len)) => {
                Ok(io::copy(&mut (&mut self.0).take(len + 2), &mut io::sink()).map(|_| 1).unwrap())
            }
            ("*" | "~", Ok(len)) => (0..len).map(|_| self.result(true)).sum(),
            ("%", Ok(len)) => (0..2 * len).map(|_| self.result(true)).sum(),
            _ => Ok(1),
        }
    }

    fn send(&mut self, words: &[&str]) {
        io::Write::write_all(self.0.get_mut(), &encode(words)).unwrap();
    }

    fn call(&mut self, words: &[&str]) -> Result<u64, String> {
        self.send(words);
        self.result(false)
    }

    /// Runs a transaction that repeats a command, and returns the last result.
    fn transaction(&mut self, words: &[&str], times: usize) -> Result<u64, String> {
        self.call(&["MULTI"])?;
        (0..times).try_for_each(|_| self.call(words).map(drop))?;
        self.send(&["EXEC"]);
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        if line != format!("*{times}\r\n") {
            return Err(line);
        }
        (0..times).try_fold(0, |_, _| self.result(false))
    }
}

fn connect(store: &Store) -> Client {
    Client(BufReader::new(store.raw(0).0.into_inner()))
}

fn words(command: &str) -> Vec<&str> {
    let mut words = Vec::new();
    for word in command.split(' ') {
        match word.rsplit_once('*').and_then(|(text, times)| Some((text, times.parse().ok()?))) {
            Some((text, times)) => words.extend(Vec::from_iter(text.split(',')).repeat(times)),
            None => words.push(word),
        }
    }
    words
}

fn run(raw: &mut Raw, script: &str, keys: &[&str]) {
    let reply = raw.ask(&[&["EVAL", script, &keys.len().to_string()], keys].concat());
    assert!(!reply.starts_with('-'), "{script}: {reply}");
}

/// Adds entries with 20 short fields to the stream `x`.
fn add_entries(raw: &mut Raw, count: u64) {
    for first in (1..=count).step_by(2000) {
        let script = format!(
            "local fields = {{}} for i = 1, 20 do fields[2 * i - 1] = 'f' .. i fields[2 * i] = i end \
             for i = {first}, {first} + 1999 do redis.call('XADD', 'x', '1-' .. i, unpack(fields)) end"
        );
        run(raw, &script, &["x"]);
    }
}

/// A store with one key of each kind, which has room for little more than one long value.
fn filled_store() -> Store {
    let store = in_containers(1, CEILING_MIB, &[]);
    let raw = &mut store.raw(0);
    add_entries(raw, N);
    let numbers = Vec::from_iter((0..N).map(|n| n.to_string()));
    let wide = "w".repeat(100_000);
    let mut client = connect(&store);
    for (command, copies) in [("HSET h", 2), ("ZADD z", 2), ("SADD s", 1)] {
        let elements = numbers.iter().flat_map(|number| std::iter::repeat_n(&**number, copies));
        assert_eq!(client.call(&Vec::from_iter(command.split(' ').chain(elements))), Ok(N));
    }
    for command in [
        "RPUSH l same*40000",
        "XGROUP CREATE x g 0",
        "XREADGROUP GROUP g c COUNT 10000 STREAMS x >",
        "SETRANGE long 16777215 x",
        "PFADD counter a",
        &format!("SET wide:same {wide}"),
        &format!("SADD wide {wide}"),
    ] {
        client.call(&words(command)).unwrap();
    }
    for key in 0..700 {
        client.call(&["SET", &format!("fill:{key}"), &wide[..70_000]]).unwrap();
    }
    store
}

/// Runs each case in one way. With `may_refuse`, that way needs more memory than the command alone.
fn check_cases(may_refuse: bool, run: impl Fn(&mut Client, &[&str]) -> Result<u64, String>) {
    let store = filled_store();
    let mut client = connect(&store);
    let mut wrong = Vec::new();
    for &(command, expected, fits) in CASES {
        let result = run(&mut client, &words(command));
        let names_limit =
            |error: &String| ["of memory", "more memory", " bytes"].iter().any(|it| error.contains(it));
        let is_refused = result.as_ref().is_err_and(names_limit) && (may_refuse || !fits);
        println!("{command}: {result:?}, {} MiB", store.peak_mib(0));
        if result != Ok(expected) && !is_refused {
            wrong.push(command);
        }
        assert!(store.peak_mib(0) < CEILING_MIB, "{command}: {} MiB", store.peak_mib(0));
        client.call(&["DEL", "out"]).unwrap();
    }
    assert!(wrong.is_empty(), "{wrong:?}");
}

#[test]
#[ignore = "tests/run deadlines: needs an idle host"]
fn each_large_command_is_answered_or_refused_below_the_ceiling() {
    check_cases(false, Client::call);
}

#[test]
#[ignore = "tests/run deadlines: needs an idle host"]
fn each_large_command_in_a_transaction_is_answered_or_refused_below_the_ceiling() {
    check_cases(true, |client, words| client.transaction(words, 4));
}

#[test]
#[ignore = "tests/run deadlines: needs an idle host"]
fn each_large_command_in_a_script_is_answered_or_refused_below_the_ceiling() {
    check_cases(true, |client, words| client.call(&[&["EVAL", COUNT_SCRIPT, "0", "2"], words].concat()));
}

#[test]
#[ignore = "tests/run e2e"]
fn a_range_of_short_fields_takes_little_more_than_its_rows_and_its_reply() {
    const ENTRIES: u64 = 100_000;
    let store = in_containers(1, CEILING_MIB, &[]);
    add_entries(&mut store.raw(0), ENTRIES);
    let before = store.peak_mib(0);
    let mut client = connect(&store);
    for protocol in ["2", "3"] {
        client.call(&["HELLO", protocol]).unwrap();
        assert_eq!(client.call(&["XRANGE", "x", "-", "+"]), Ok(41 * ENTRIES));
    }
    // The rows have 13 MiB, and the reply has 32 MiB.
    assert!(store.peak_mib(0) < before + 90, "from {before} to {} MiB", store.peak_mib(0));
}
