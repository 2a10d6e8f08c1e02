//! The same requests get the same replies from a cluster and from a real server.
//!
//! `HAYSTACK_REDIS_SERVER` overrides the reference server (default `redis-server`), and `HAYSTACK_REDIS_SEEDS` the
//! number of random seeds. A comparison takes the cluster as an argument, and `differential/comparisons.rs` lists them all.

mod collections;
pub(crate) mod comparisons;
mod counters;
mod field_expiry;
mod inspection;
mod long_strings;
mod pubsub;
mod subsequences;
mod valkey;
mod watches;

use std::collections::BTreeSet;
use std::process::{Child, Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use haystack_wire::rng::Rng;

use super::raw::{self, Frame, Raw, encode, escaped};
use super::{Store, reserve_address};

type Words = Vec<Vec<u8>>;

/// Comma-separated templates of data commands. An uppercase letter stands for a random argument: see
/// [`Generator::expand`].
const DATA: &str = "get K,get K,mget K K K,strlen K,getrange K I I,substr K I I,exists K K,touch K K,type K,set K V,set K V,\
    set K N,set K V O,set K V O O,set K V O O O,setnx K V,setex K S V,psetex K M V,getset K V,mset K V K N,msetnx K V K V,\
    getdel K,getex K,getex K E,getex K E E,del K,del K K K,unlink K K,incr K,decr K,incrby K N,decrby K N,append K V,\
    setrange K I V,incrbyfloat K F,rename K K,renamenx K K,copy K K,copy K K replace,copy K K db 0,persist K,expire K S,\
    expire K S C,pexpire K M C C,pexpire K M,expireat K T C,pexpireat K U,expireat K 1,ttl K,pttl K,expiretime K,\
    pexpiretime K,ping,echo V";
const VALKEY_DATA: &str = "set K V ifeq V,set K V ifeq V O,set K V O ifeq V,delifeq K V";
const CONTROL: &str = "multi,multi,exec,exec,exec,discard,watch K,watch K K,unwatch";
const KEYS: [&[u8]; 7] = [b"a", b"b", b"c", b"d", b"{a}b", b"", b"k\xff\r\n"];
const VALUES: [&[u8]; 8] = [b"", b"x", b"hello world", b"1", b"-7", b"2.5", b" 1", b"\0\xfe\r\n"];
const NUMBERS: &str = "0,1,-1,5,42,007,+1,-0,9223372036854775807,-9223372036854775808,9223372036854775806";
const FLOATS: &str = "0.1,-0.2,1e3,3.0e-5,5,.5,1.,-0,1e30,1e-30,1e5000,inf,nan,1e, 1,123456789.123456789";
const JUNK: &str = ",x,0,-1,1.5,9223372036854775808,-9223372036854775808,nx";
const PATTERNS: &str = r"*,?,[a-c],[^a],{a}*,*b,\a,k*,[,[]a],[c-a]*,a*?,";
/// Scripts that run a generated command through Lua. The command's name and arguments are all passed as `KEYS`.
const WRAPPERS: [&str; 3] = [
    "return redis.call(unpack(KEYS))",
    "return {redis.pcall(unpack(KEYS))}",
    "redis.setresp(3) return redis.pcall(unpack(KEYS))",
];

/// The commands that are not compared, by the reason.
const EXEMPT: [(&str, &str); 4] = [
    ("Redis lacks them", "haystack.changes haystack.resolve haystack.token"),
    ("their replies describe the server", "commandlog info lastsave module monitor role time waitaof"),
    ("a standalone Redis refuses them", "asking cluster readonly readwrite"),
    ("it ends the connection", "quit"),
];

/// The lines of a file of commands, without comments.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with("--"))
}

fn seeds(default: u64) -> std::ops::Range<u64> {
    0..std::env::var("HAYSTACK_REDIS_SEEDS").map_or(default, |count| count.parse().unwrap())
}

/// Whether our reply matches the reference server's, apart from the differences tolerated below.
fn agree(command: &Words, ours: &Frame, theirs: &Frame) -> bool {
    let has = |names: [&str; 2]| command.iter().any(|word| names.iter().any(|name| name.as_bytes() == word));
    // Allow times to differ by a minute, since the servers read their clocks at different moments.
    let is_in_ms = has(["pttl", "pexpiretime"]) || has(["hpttl", "hpexpiretime"]);
    let is_in_seconds = has(["ttl", "expiretime"]) || has(["httl", "hexpiretime"]);
    let slack = if is_in_ms { 60_000 } else { 60 * u64::from(is_in_seconds) };
    let time = |frame: &Frame| frame.line.strip_prefix(':')?.parse::<u64>().ok();
    if let (Some(ours), Some(theirs)) = (time(ours), time(theirs)) {
        return ours.abs_diff(theirs) <= slack;
    }
    // Lua rounds the largest integers up to 2^63. We convert that to `i64::MAX`, whereas the result in Redis depends on
    // the CPU.
    if has(["eval", "eval_ro"]) && time(ours) == Some(i64::MAX as u64) {
        return theirs.line == format!(":{}", i64::MIN);
    }
    // Ignore the source position in a Lua error.
    let text = |frame: &Frame| frame.line.split(" script: ").next().map(str::to_owned);
    text(ours) == text(theirs)
        && ours.body == theirs.body
        && ours.items.iter().zip(&theirs.items).all(|(ours, theirs)| agree(command, ours, theirs))
}

/// Two connections to different daemons, and two to the real server.
struct Pair<'a> {
    store: &'a Store,
    server: (Child, std::net::SocketAddr),
    connections: Vec<[Raw; 2]>,
    /// The commands of each connection's transaction.
    queued: [Vec<Words>; 2],
    history: Vec<String>,
    compared: usize,
    /// Adjusts both replies to a command before they are compared.
    normalize: fn(&Words, &mut Frame),
}

impl<'a> Pair<'a> {
    fn start(store: &'a Store) -> Self {
        Self::with(store, haystack_e2e::redis_server)
    }

    /// Compares with the server that `command` starts at an address.
    fn with(store: &'a Store, command: impl FnOnce(&str) -> Command) -> Self {
        let addr = reserve_address();
        let child = command(&addr.to_string())
            // The locale decides the order of SORT with ALPHA.
            .env("LC_ALL", "C")
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let queued = Default::default();
        Self {
            store,
            server: (child, addr),
            connections: Vec::new(),
            queued,
            history: Vec::new(),
            compared: 0,
            normalize: |_, _| {},
        }
    }

    /// Begins again with new connections and no keys.
    fn reset(&mut self, protocol: &str) {
        let connect = |daemon| [self.store.raw(daemon), raw::open(self.server.1)];
        self.connections = (0..2).map(connect).collect();
        for connection in self.connections.iter_mut().flatten() {
            assert!(connection.ask(&["hello", protocol]).contains(&format!("proto :{protocol}")));
            assert_eq!(connection.ask(&["flushall"]), "+OK");
        }
        self.history.clear();
    }

    /// Sends a pipeline to both servers. The error describes the first difference.
    fn compare(&mut self, at: usize, commands: &[Words], bytes: &[u8]) -> Result<(), String> {
        let [ours, theirs] = self.connections[at].each_mut().map(|connection| {
            connection.send(bytes);
            commands.iter().map(|_| connection.next().unwrap()).collect::<Vec<_>>()
        });
        for ((command, ours), theirs) in commands.iter().zip(ours).zip(theirs) {
            let shown = format!("{at}: {}", escaped(&command.join(&b' ')));
            self.history.push(format!("{shown} -> {theirs}"));
            self.compared += 1;
            let queued = &mut self.queued[at];
            let check = |command: &Words, ours: &Frame, theirs: &Frame| {
                let [mut ours, mut theirs] = [ours, theirs].map(Frame::clone);
                (self.normalize)(command, &mut ours);
                (self.normalize)(command, &mut theirs);
                if agree(command, &ours, &theirs) {
                    return Ok(());
                }
                Err(format!("{at}: {}\n  ours:   {ours}\n  theirs: {theirs}", escaped(&command.join(&b' '))))
            };
            if command[0] == b"exec" && !theirs.items.is_empty() && ours.line == theirs.line {
                let mut items = queued.iter().zip(&ours.items).zip(&theirs.items);
                items.try_for_each(|((command, ours), theirs)| check(command, ours, theirs))?;
            } else {
                check(command, &ours, &theirs)?;
            }
            match &*theirs.line {
                "+QUEUED" => queued.push(command.clone()),
                "+OK" if command[0] == b"multi" => queued.clear(),
                _ => {}
            }
        }
        Ok(())
    }

    fn compare_keys(&self, pattern: &[u8]) -> Result<(), String> {
        let [ours, theirs] = [self.store.raw(2), raw::open(self.server.1)].map(|mut connection| {
            let mut listed = connection.call(&[b"keys", pattern]).items;
            listed.sort();
            let scanned =
                raw::scan(|at| connection.call(&[b"scan", at.as_bytes(), b"match", pattern, b"count", b"2"]));
            // Scan all keys before DBSIZE: Redis counts an expired key until something reads it.
            let all = raw::scan(|at| connection.call(&["scan", at, "type", "string"]));
            let listed: Vec<String> = listed.into_iter().map(|key| key.body).collect();
            format!("{listed:?} {scanned:?} {all:?} {}", connection.ask(&["dbsize"]))
        });
        let difference = format!("keys {}\n  ours:   {ours}\n  theirs: {theirs}", escaped(pattern));
        if ours == theirs { Ok(()) } else { Err(difference) }
    }
}

impl Drop for Pair<'_> {
    fn drop(&mut self) {
        let _ = self.server.0.kill();
        let _ = self.server.0.wait();
    }
}

struct Generator {
    rng: Rng,
    data: String,
    has_transactions: bool,
    unix_seconds: u64,
}

impl Generator {
    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.rng.below(all.len() as u64) as usize]
    }

    fn one_of<'a>(&mut self, list: &'a str) -> &'a str {
        self.pick(&list.split(',').collect::<Vec<_>>())
    }

    fn expand(&mut self, template: &str) -> Words {
        let mut words = Vec::new();
        for word in template.split(' ') {
            // Times lie far from now and from each other, so that no reply depends on the speed of the test.
            let seconds = 1000 * (1 + self.rng.below(300_000));
            let time = match word {
                "S" => seconds,
                "M" => seconds * 1000,
                "T" => self.unix_seconds + seconds,
                _ => (self.unix_seconds + seconds) * 1000,
            };
            let options = match word {
                // Omit `pxat 1` with transactions: only Redis triggers WATCH when an absent key is set with an expiry
                // in the past.
                "O" if self.has_transactions => "nx,XX,get,keepttl,ex S,px M,exat T,pxat U",
                "O" => "nx,XX,get,keepttl,ex S,px M,exat T,pxat U,pxat 1",
                "E" => "persist,ex S,PX M,exat T,pxat U,exat 1",
                _ => "",
            };
            match word {
                "O" | "E" => {
                    let option = self.one_of(options);
                    words.extend(self.expand(option));
                }
                "K" => words.push(self.pick(&KEYS).into()),
                "V" => words.push(self.pick(&VALUES).into()),
                "N" => words.push(self.one_of(NUMBERS).into()),
                "F" => words.push(self.one_of(FLOATS).into()),
                "I" => words.push(self.one_of("0,1,2,5,30,-1,-2,-5,-30").into()),
                "C" => words.push(self.one_of("nx,xx,gt,LT").into()),
                "S" | "M" | "T" | "U" => words.push(time.to_string().into()),
                _ => words.push(word.into()),
            }
        }
        words
    }

    fn command(&mut self) -> Words {
        let is_control = self.has_transactions && self.rng.chance(0.3);
        let list = if is_control { CONTROL.to_owned() } else { self.data.clone() };
        let template = self.one_of(&list);
        let mut words = self.expand(template);
        let at = self.rng.below(words.len() as u64) as usize;
        match self.rng.below(40) {
            0 if at > 0 => drop(words.pop()),
            1 => words.push(self.one_of(JUNK).into()),
            2..6 if at > 0 => words[at] = self.one_of(JUNK).into(),
            _ => {}
        }
        if !is_control && self.rng.chance(0.15) {
            let eval =
                [self.one_of("eval,eval,eval,eval_ro"), self.pick(&WRAPPERS), &words.len().to_string()];
            words.splice(..0, eval.map(Vec::from));
        }
        words
    }

    fn encode(&mut self, words: &Words) -> Vec<u8> {
        if self.rng.chance(0.9) {
            return encode(words);
        }
        let quoted: Vec<String> = words.iter().map(|word| format!("\"{}\"", word.escape_ascii())).collect();
        (quoted.join(" ") + self.one_of("\n,\r\n")).into()
    }

    fn run(&mut self, pair: &mut Pair) -> Result<(), String> {
        for _ in 0..60 {
            let commands: Vec<Words> = (0..self.pick(&[1, 1, 2, 4, 12])).map(|_| self.command()).collect();
            let bytes: Vec<u8> = commands.iter().flat_map(|words| self.encode(words)).collect();
            pair.compare(self.pick(&[0, 1]), &commands, &bytes)?;
            if self.rng.chance(0.05) {
                pair.compare_keys(self.one_of(PATTERNS).as_bytes())?;
            }
        }
        pair.compare_keys(b"*")
    }
}

#[expect(clippy::disallowed_methods, reason = "both servers convert absolute times by the wall clock")]
fn random_commands_get_the_replies_of_a_real_server(store: &Store) {
    let mut pair = Pair::start(store);
    let mut differences = Vec::new();
    let is_valkey = raw::open(pair.server.1).ask(&["delifeq", "a", "b"]) == ":0";
    let data = if is_valkey { format!("{DATA},{VALKEY_DATA}") } else { DATA.to_owned() };
    for seed in seeds(36) {
        pair.reset(if seed % 2 == 0 { "2" } else { "3" });
        let unix_seconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let rng = Rng::from_u64(seed);
        let data = data.clone();
        let has_transactions = seed % 3 > 0;
        if let Err(difference) = (Generator { rng, data, has_transactions, unix_seconds }).run(&mut pair) {
            println!("seed {seed}:\n{}", pair.history.join("\n"));
            differences.push(format!("seed {seed}, {difference}"));
        }
    }
    println!("compared {} commands", pair.compared);
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

fn chosen_commands_and_scripts_get_the_replies_of_a_real_server(store: &Store) {
    let mut pair = Pair::start(store);
    let mut differences = Vec::new();
    for protocol in ["2", "3"] {
        pair.reset(protocol);
        for command in lines(include_str!("commands.txt")).flat_map(|line| line.split("; ")) {
            let (at, command) = command.strip_prefix("other ").map_or((0, command), |command| (1, command));
            let words = command.split(' ').map(Vec::from).collect();
            differences.extend(pair.compare(at, &[words], format!("{command}\r\n").as_bytes()).err());
        }
        for script in lines(include_str!("scripts.txt")) {
            let words: Words = ["eval", script, "2", "a", "b", "10", "text"].map(Vec::from).into();
            let bytes = encode(&words);
            differences.extend(pair.compare(0, &[words], &bytes).err());
        }
    }
    println!("compared {} commands", pair.compared);
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn every_command_is_compared_or_exempt() {
    let random = [DATA, VALKEY_DATA, CONTROL].into_iter().flat_map(|list| list.split(',')).chain(
        [collections::TEMPLATES, field_expiry::TEMPLATES, valkey::TEMPLATES]
            .into_iter()
            .flat_map(collections::templates),
    );
    let files = [include_str!("commands.txt"), include_str!("differential/pubsub.txt")];
    let chosen = files.into_iter().flat_map(lines).flat_map(|line| line.split("; "));
    let name = |command: &'static str| {
        command.trim_start_matches("other ").trim_start_matches('!').split(' ').next()
    };
    let mut covered: BTreeSet<&str> = random.chain(chosen).filter_map(name).collect();
    covered.extend(EXEMPT.iter().flat_map(|(_, names)| names.split(' ')));
    let (_cluster, connect) = super::ordinary::start(1, &[]);
    let mut names: Vec<String> =
        connect().call(&["command", "list"]).items.into_iter().map(|it| it.body).collect();
    assert!(names.iter().any(|name| name == "get"));
    names.retain(|name| !covered.contains(name.as_str()));
    assert!(
        names.is_empty(),
        "add these commands to templates.txt, valkey.txt, commands.txt or EXEMPT: {names:?}"
    );
}
