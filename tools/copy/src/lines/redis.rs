//! Recognizes lines of Redis commands, which are also valid as keys without values.
//!
//! Many commands are English words, so one line proves little. [`verdict`] weighs all lines of a sample.

use super::looks_like_json;

/// Commands that take a key, and whose names are unlikely to begin a phrase.
const DISTINCTIVE: &str = "bitfield bitop blmove blpop brpop decr decrby del eval evalsha expireat fcall geoadd getdel \
    getex getset hdel hexpire hexpireat hget hgetall hincrby hincrbyfloat hmget hmset hpexpire hpexpireat hset hsetex \
    hsetnx incr incrby incrbyfloat linsert llen lmove lpop lpush lpushx lrange lrem lset ltrim mget mset msetex msetnx \
    pexpire pexpireat pfadd pfmerge psetex renamenx rpop rpoplpush rpush rpushx sadd scard sdiffstore setbit setex setnx \
    setrange sinterstore smembers smove spop srem sunionstore swapdb unlink xack xadd xclaim xdel xgroup xrange xsetid \
    xtrim zadd zcard zdiffstore zincrby zinterstore zpopmax zpopmin zrange zrangestore zrem zremrangebylex \
    zremrangebyrank zremrangebyscore zscore zunionstore";
/// Commands that accompany others in a script, but prove nothing: `GET /index.html` is a plausible key.
const AUXILIARY: &str = "auth bgsave client config copy dbsize discard echo exec exists exit flushall flushdb function get \
    hello info keys move multi persist ping pttl publish quit rename save scan script select ttl type unwatch watch";
/// The part of a module's command before the dot.
const MODULES: &str = "bf cf cms ft graph json tdigest topk ts";
const SET_OPTIONS: &str = "ex exat get keepttl nx px pxat xx";
/// How comments, replies and the length lines of RESP begin.
const FILLER_STARTS: [&str; 10] =
    ["#", "//", "--", "```", "*", "$", "(integer)", "(nil)", "(error)", "(empty"];

/// What a line suggests about its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// `key<TAB>value`, or JSON.
    Record,
    /// A command after a prompt of `redis-cli`, in the output of `MONITOR`, or in a shell script.
    Transcript,
    Command,
    /// A command with tabs between its words, or a row of a table.
    Tabbed,
    /// An auxiliary command, a comment or a reply.
    Filler,
    Key,
}

/// What a sample of lines holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Data,
    /// Data so far, but also a likely start of a file of commands.
    Undecided,
    Commands,
    Transcript,
}

/// Judges the lines of a sample that are not blank.
pub(crate) fn verdict(lines: &[&[u8]]) -> Verdict {
    let kinds = Vec::from_iter(lines.iter().map(|line| kind(line)));
    let count = |wanted| kinds.iter().filter(|kind| **kind == wanted).count();
    // One row that begins with `set` may belong to a dictionary.
    let commands = count(Kind::Command) + count(Kind::Tabbed).saturating_sub(1);
    if count(Kind::Record) > 0 {
        Verdict::Data
    } else if count(Kind::Transcript) > 0 {
        Verdict::Transcript
    } else if commands > count(Kind::Key) {
        Verdict::Commands
    } else if count(Kind::Key) == commands {
        Verdict::Undecided
    } else {
        Verdict::Data
    }
}

/// Whether the line counts as evidence that its file holds commands.
pub(crate) fn is_command(line: &[u8]) -> bool {
    line.contains(&b' ') && matches!(kind(line), Kind::Command | Kind::Transcript)
}

fn kind(line: &[u8]) -> Kind {
    if looks_like_json(line) {
        return Kind::Record;
    }
    let text = String::from_utf8_lossy(line);
    if let Some((key, value)) = text.trim_start_matches('\t').split_once('\t') {
        let is_in_quotes = |quote| key.matches(quote).count() % 2 == 1 && value.contains(quote);
        let fields = || Vec::from_iter(text.trim().split('\t'));
        return if ['"', '\''].into_iter().any(is_in_quotes) && is_call(&words(&text)) {
            Kind::Command
        } else if value.contains('\t') && is_call(&fields()) {
            Kind::Tabbed
        } else if key.starts_with('#') || is_call(&words(&text)) {
            // A stray tab in one command or comment must not vouch for the whole file.
            Kind::Key
        } else {
            Kind::Record
        };
    }
    match &words(&text)[..] {
        words if is_transcript(words) => Kind::Transcript,
        words if is_call(words) => Kind::Command,
        ["OK" | "QUEUED"] => Kind::Filler,
        [first, ..] if is_among(first, AUXILIARY) || FILLER_STARTS.iter().any(|it| first.starts_with(it)) => {
            Kind::Filler
        }
        _ => Kind::Key,
    }
}

/// Splits a line at spaces outside quotes, and removes the quotes around each word.
fn words(line: &str) -> Vec<&str> {
    let mut quote = None;
    let mut is_escaped = false;
    let is_separator = |c: char| {
        match c {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = quote.is_some(),
            '"' | '\'' if quote.is_none() => quote = Some(c),
            _ if quote == Some(c) => quote = None,
            _ => {}
        }
        quote.is_none() && c.is_ascii_whitespace()
    };
    line.split(is_separator)
        .filter(|word| !word.is_empty())
        .map(|word| word.trim_matches(['"', '\'', ';']))
        .collect()
}

fn is_among(word: &str, list: &str) -> bool {
    list.split(' ').any(|listed| listed.eq_ignore_ascii_case(word))
}

/// Whether the words are a command with plausible arguments.
fn is_call(words: &[&str]) -> bool {
    let [name, key, rest @ ..] = words else { return false };
    match (&*name.to_ascii_lowercase(), rest) {
        ("set" | "append", [_]) => true,
        // Generated files often leave a value with spaces unquoted.
        ("set", [_, option, ..]) => *name == "SET" || key.contains(':') || is_among(option, SET_OPTIONS),
        ("expire" | "restore", [ttl, ..]) => ttl.parse::<i64>().is_ok(),
        // Unlike `Del Mar`.
        ("del", _) => *name != "Del",
        (name, [_, ..]) if let Some((module, _)) = name.split_once('.') => is_among(module, MODULES),
        (name, _) => is_among(name, DISTINCTIVE),
    }
}

fn is_transcript(words: &[&str]) -> bool {
    let is_known = |words: &[&str]| is_call(words) || words.first().is_some_and(|it| is_among(it, AUXILIARY));
    match words {
        [">", command @ ..] => is_call(command),
        [prompt, command @ ..] | ["redis" | "valkey", prompt, command @ ..] if is_prompt(prompt) => {
            is_known(command)
        }
        [program, rest @ ..] | ["$", program, rest @ ..] if is_among(program, "redis-cli valkey-cli") => {
            (0..rest.len()).any(|start| is_call(&rest[start..]))
        }
        // `MONITOR` prints `TIME [DB CLIENT] "SET" "k" "v"`.
        [time, database, client, command @ ..] => {
            database.starts_with('[')
                && client.ends_with(']')
                && time.parse::<f64>().is_ok()
                && is_known(command)
        }
        _ => false,
    }
}

/// Whether the word is like `redis>`, `10.0.0.9:6379[2](TX)>` or `/run/redis.sock>`.
fn is_prompt(word: &str) -> bool {
    word.strip_suffix('>').and_then(|word| word.split(['[', '(']).find(|part| !part.is_empty())).is_some_and(
        |server| {
            is_among(server, "redis valkey")
                || server.starts_with('/')
                || server.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        },
    )
}
