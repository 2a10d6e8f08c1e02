//! Random libraries and calls of their functions, valid or not.

use haystack_wire::rng::Rng;

use super::super::collections::{compare, transaction, words};
use super::{Frame, Pair, Store, Words, seeds, start};

const HEADERS: &str = "x|#!lua|#!lua\n|#!js name=a\n|#! name=a\n|#!lua name=a name=b\n|#!lua flags=no-writes\n|\
    #!lua name=a-b\n|#!lua name=\n|#!lua name=\"b\n|#!LUA NAME=\"b\"\n|#!lua  name=c\r\n";
/// Valkey 9.1 crashes if a body calls `redis.log`, or registers names that differ only in their case.
const TOP_LEVELS: &str = "(|error('x')|local x = nil + 1|x = 1|redis.x = 1|redis.call('ping')|local x = math.pi|\
    local x = _G|local x = up('x') .. redis.LOG_DEBUG|R()|R('z')|R(1, 2, 3)|R('z', 1)|R({}, up)|R(12, up)|R('z-', up)|\
    R('', up)|R('z', up) R('z', up)|R{}|R{1}|R{function_name = 'z'}|R{callback = up}|R{function_name = {}}|R{callback = 1}|\
    R{description = {}}|R{flags = 1}|R{flags = {'x'}}|R{flags = {1}}|R{other = 1}|\
    R{FUNCTION_NAME = 'z', Callback = up, description = 5, flags = {'ALLOW-OOM', x = 1}}";
const BODIES: &str = "return {keys, args}|return redis.call('incr', keys[1])|return server.call('get', keys[1])|\
    return redis.pcall('rpush', keys[1], unpack(args))|return CODES[args[1]]|return up(args[1] or '')|return CODES.list|\
    redis.setresp(3) return {map = {a = true}}|return cjson.encode(args)|return redis.error_reply('MY error')|error('x')|\
    return KEYS|x = 1|R('z', up)|redis.register_function('z', up)|return type(_G.redis.call)|\
    redis.call('set', keys[1], 1) return redis.call('hget', keys[1], 'f')|return redis.pcall('fcall', 'f', 0) and 1";
const FLAGS: &str =
    "|'no-writes'|'no-writes'|'allow-stale', 'no-writes'|'allow-oom'|'no-cluster', 'allow-cross-slot-keys'";
const ARGUMENTS: &str = "0|1 k|1 k a|1 k a|1 j b c|2 k j a|0 a|1|x|-1|";
const OTHERS: &str = "list|list withcode|LIST libraryname A*|list WITHCODE libraryname [bc]|list x|list withcode withcode|\
    list libraryname|list libraryname a libraryname b|delete a|delete b|delete C|delete|delete a b|flush x|load|\
    load a b|load replace replace b|kill|kill x|help x";

struct Random(Rng);

impl Random {
    fn one_of(&mut self, list: &'static str) -> &'static str {
        let all = Vec::from_iter(list.split('|'));
        all[self.0.below(all.len() as u64) as usize]
    }

    fn load(&mut self) -> Words {
        let name = self.one_of("a|b|c");
        let mut source = if self.0.chance(0.15) {
            self.one_of(HEADERS).to_owned()
        } else {
            format!("#!lua name={name}\n")
        };
        source += " local R = server.register_function local CODES = {a = 1, list = {2, 3}}";
        source += " local function up(text) return text:upper() end ";
        // With two faults, the order of the errors could differ.
        let is_odd = self.0.chance(0.4);
        if is_odd {
            source += self.one_of(TOP_LEVELS);
        }
        // At most one name can be another library's, since Valkey reports any of several.
        let shared = self.one_of("f|g|F").to_owned();
        for function in [shared, format!("{name}1")].iter().filter(|_| !is_odd) {
            let callback = format!("function(keys, args) {} end", self.one_of(BODIES));
            source += &match self.0.below(5) {
                0 => String::new(),
                1 | 2 => format!("\nredis.register_function('{function}', {callback})"),
                _ => format!(
                    "\nR{{function_name = '{function}', callback = {callback}, flags = {{{}}}, description = {}}}",
                    self.one_of(FLAGS),
                    self.one_of("nil|''|'some text'")
                ),
            };
        }
        [words(self.one_of("function load|FUNCTION LOAD replace")), vec![source.into()]].concat()
    }

    fn call(&mut self) -> Words {
        let name = self.one_of("fcall|fcall|fcall_ro");
        words(&format!("{name} {} {}", self.one_of("f|F|g|a1|b1|c1|none"), self.one_of(ARGUMENTS)))
    }
}

/// Valkey lists libraries and functions in the order of its hash tables, and has removed Redis's name from errors.
fn normalize(command: &Words, frame: &mut Frame) {
    frame.line = frame.line.replace("Lua redis lib command", "Command").replace("calling Redis", "calling");
    frame.items.iter_mut().for_each(|item| normalize(command, item));
    if command[0].eq_ignore_ascii_case(b"function") && frame.items.iter().all(|item| !item.items.is_empty()) {
        frame.items.sort();
    }
}

fn run(random: &mut Random, pair: &mut Pair) -> Result<(), String> {
    compare(pair, 0, &[words(random.one_of("function flush|function flush sync|function flush ASYNC"))])?;
    for _ in 0..60 {
        let at = random.0.below(2) as usize;
        let calls = Vec::from_iter((0..=random.0.below(6)).map(|_| random.call()));
        let commands = match random.0.below(8) {
            0..3 => [vec![random.load()], calls].concat(),
            3 | 4 => vec![words(&format!("function {}", random.one_of(OTHERS)))],
            5 => transaction(calls),
            _ => calls,
        };
        compare(pair, at, &commands)?;
    }
    compare(pair, 1, &["function list withcode", "mget k j", "command getkeys fcall_ro f 2 k j a"].map(words))
}

pub(in super::super) fn random_functions_get_the_replies_of_valkey(store: &Store) {
    let mut pair = start(store);
    pair.normalize = normalize;
    let mut differences = Vec::new();
    for seed in seeds(8) {
        pair.reset(if seed % 2 == 0 { "2" } else { "3" });
        if let Err(difference) = run(&mut Random(Rng::from_u64(seed)), &mut pair) {
            println!("seed {seed}:\n{}", pair.history.join("\n"));
            differences.push(format!("seed {seed}, {difference}"));
        }
    }
    println!("compared {} commands", pair.compared);
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
