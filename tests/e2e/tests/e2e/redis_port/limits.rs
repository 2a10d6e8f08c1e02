//! An error that Redis does not have fails its whole transaction or script, and is counted and logged.

use haystack_e2e::{metrics, ports};
use haystack_wire::rng::Rng;

use super::raw::{Frame, Raw, encode};
use super::{Store, TAGS};

type Words = Vec<String>;

/// Commands beyond a limit. `x*N` stands for N bytes.
const COMMANDS: &[(&str, &str)] = &[
    ("value_size", "set k x*1100000"),
    ("value_size", "hset k field x*1100000"),
    ("value_size", "publish news x*1100000"),
    ("value_size", "append long x*200000"),
    ("value_size", "setrange k 2000000 x"),
    ("value_size", "setbit k 100000000 1"),
    ("value_size", "incrbyfloat k 1e400"),
    ("value_size", "hincrbyfloat k field 1e400"),
    ("name_size", "get x*70000"),
    ("name_size", "publish x*9000 message"),
    ("name_size", "keys x*600"),
    ("name_size", "sscan set 0 match x*600"),
    ("name_size", "sort set by x*600"),
    ("elements", "srandmember set -3000000"),
    ("elements", "srandmember large -1000"),
    ("reserved_key", "set {haystack.db01.fa}k 1"),
    ("unsupported", "dump k"),
    ("unsupported", "randomkey"),
    ("subcommand", "object freq set"),
];

/// Lua code beyond a limit.
const CODE: &[(&str, &str)] = &[
    ("script_time", "while true do end"),
    (
        "script_memory",
        "local s = x(1e6) s = s..s..s..s..s..s..s..s \
         s = s..s..s..s..s..s..s..s..s..s..s..s..s..s..s..s..s..s..s..s..s..s..s..s..s..s..s..s..s..s",
    ),
    ("script_memory", "cmsgpack.unpack(x(5000))"),
    ("script_memory", "struct.unpack(('b'):rep(5000), x(5000))"),
    ("script_memory", "cjson.decode_max_depth(2000) cjson.decode(('['):rep(1500))"),
    ("unsupported", "loadstring('return 1')"),
];

const CATCHERS: [&str; 4] = ["f()", "pcall(f)", "xpcall(f, function() return 0 end)", "pcall(pcall, f)"];
const WRITES: [&str; 5] = ["incr KEY", "rpush KEY a", "hset KEY a 1", "del kept", "publish news torn"];

fn words(command: &str) -> Words {
    let expand =
        |word: &str| word.strip_prefix("x*").map_or(word.to_owned(), |len| "x".repeat(len.parse().unwrap()));
    command.split(' ').map(expand).collect()
}

fn lua(function: &str, command: &str) -> String {
    let quote = |word: &str| word.strip_prefix("x*").map_or(format!("'{word}'"), |len| format!("x({len})"));
    format!("redis.{function}({})", command.split(' ').map(quote).collect::<Vec<_>>().join(", "))
}

fn eval(code: &str) -> Words {
    let source = format!("local function x(len) return ('x'):rep(100):rep(len / 100) end {code}");
    vec!["eval".into(), source, "0".into()]
}

fn pipeline(redis: &mut Raw, commands: &[Words]) -> Vec<Frame> {
    redis.send(&commands.iter().flat_map(|command| encode(command)).collect::<Vec<_>>());
    commands.iter().map(|_| redis.next().unwrap()).collect()
}

struct Trial {
    store: Store,
    metrics: String,
    redis: Raw,
    rng: Rng,
}

impl Trial {
    fn start(flags: &[&str]) -> Self {
        let metrics = ports::address();
        // These settings make the limits cheap to reach.
        let low = ["--value-limit=1MiB", "--memory-limit=256MiB", "--resp-script-timeout=100ms"];
        let store = Store::start_with(3, &[&low, flags].concat(), |cluster| {
            cluster.add_flags("n1", &["--metrics", &metrics])
        });
        Self { redis: store.raw(0), store, metrics, rng: Rng::from_u64(49) }
    }

    fn pick(&mut self, choices: &[&'static str]) -> &'static str {
        choices[self.rng.below(choices.len() as u64) as usize]
    }

    /// Two random writes, with `item` at this position among them.
    fn among_writes<T>(&mut self, at: usize, item: T, convert: impl Fn(&str) -> T) -> Vec<T> {
        let mut write =
            || self.pick(&WRITES).replace("KEY", &format!("{}{}", self.pick(&TAGS), self.rng.u64()));
        let mut items = vec![convert(&write()), convert(&write())];
        items.insert(at, item);
        items
    }

    fn multi(&mut self, at: usize, command: Words) -> Vec<Words> {
        [vec![words("multi")], self.among_writes(at, command, words), vec![words("exec")]].concat()
    }

    fn script(&mut self, at: usize, code: &str, catcher: &str) -> Words {
        let code = format!("local function f() {code} end {catcher}");
        eval(&self.among_writes(at, code, |write| lua("call", write)).join(" "))
    }

    fn refusals(&self, limit: &str) -> f64 {
        metrics::value(
            &metrics::get(&self.metrics, "/metrics").1,
            "haystack_resp_refused_total",
            &format!("\"{limit}\""),
        )
    }

    fn assert_refused(&mut self, limit: &str, commands: &[Words]) {
        let state = "keys *; strlen long";
        let before = (self.redis.pipeline(state), self.refusals(limit) + 1.0);
        let reply = pipeline(&mut self.redis, commands).pop().unwrap().to_string();
        let shown: Words = commands.iter().map(|command| format!("{:.400}", command.join(" "))).collect();
        assert!(
            ["-ERR", "-EXECABORT", "-NOPERM"].iter().any(|code| reply.starts_with(code)),
            "{shown:?}: {reply:.300}"
        );
        assert_eq!((self.redis.pipeline(state), self.refusals(limit)), before, "{shown:?}: {reply}");
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn no_limit_leaves_a_partial_effect_at_any_position_of_a_transaction_or_script() {
    let mut trial = Trial::start(&[]);
    let mut subscriber = trial.store.raw(1);
    subscriber.ask(&["subscribe", "news"]);
    trial.redis.call(&words("set long x*1000000"));
    trial.redis.pipeline("sadd set 1; set kept 1");
    trial.redis.call(&words("sadd large x*1000000"));
    for at in 0..3 {
        let outside_scripts = [
            ("value_size", "eval x*1100000 0"),
            ("value_size", "set k x*2000000"),
            ("name_size", "client setname x*2000"),
            ("data_size", &format!("mget{}", " long".repeat(500))),
        ];
        for (limit, command) in COMMANDS.iter().chain(&outside_scripts) {
            let commands = trial.multi(at, words(command));
            trial.assert_refused(limit, &commands);
        }
        let calls = COMMANDS.iter().map(|(limit, it)| (*limit, lua("call", it), lua("pcall", it)));
        let code = CODE.iter().map(|&(limit, code)| (limit, code.to_owned(), code.to_owned()));
        for (limit, raising, returning) in calls.chain(code) {
            let catcher = trial.pick(&CATCHERS[1..]);
            for (code, catcher) in [(&raising, catcher), (&returning, CATCHERS[0])] {
                let script = trial.script(at, code, catcher);
                trial.assert_refused(limit, &[script]);
            }
            let script = trial.script(at, &raising, CATCHERS[0]);
            let commands = trial.multi(at, script);
            trial.assert_refused(limit, &commands);
        }
    }
    trial.redis.ask(&["publish", "news", "whole"]);
    assert_eq!(subscriber.next().unwrap().items[2].body, "whole");
    trial.store.cluster.until_logged("n1", "script_time");
    let lines = trial.store.cluster.log("n1").matches("value_size").count();
    assert!((1..trial.refusals("value_size") as usize / 2).contains(&lines), "{lines} log lines");
}
