//! Random commands on small and large collections, generated from `templates.txt`.

use std::collections::BTreeMap;

use haystack_wire::rng::Rng;

use super::super::raw::{self, Frame, encode};
use super::{DATA, Generator, JUNK, Pair, Store, WRAPPERS, Words, lines, seeds};

pub(super) const TEMPLATES: &str = include_str!("templates.txt");
/// The commands that would wait outside a transaction.
const BLOCKING: [&str; 3] = ["!bl", "!br", "!bz"];
/// More elements than a gateway reads of a collection in advance.
const LARGE: usize = 300;

pub(super) fn templates(text: &'static str) -> impl Iterator<Item = &'static str> {
    lines(text).filter(|line| !line.contains(" = ")).flat_map(|line| line.split("; "))
}

pub(super) fn words(command: &str) -> Words {
    command.split_whitespace().map(Vec::from).collect()
}

fn is_key(word: &str) -> bool {
    word.starts_with('@') || word == "lex"
}

pub(super) fn name_of(command: &Words) -> &[u8] {
    &command[if command[0].starts_with(b"eval") { 3 } else { 0 }]
}

/// Edits the fields of a part of a reply to XINFO, if it has any, and sorts them, since Lua reorders them.
fn edit_fields(frame: &mut Frame, mut keeps: impl FnMut(&str, &mut Frame) -> bool) {
    if frame.items.iter().step_by(2).any(|item| ["length", "name"].contains(&&*item.body)) {
        let mut fields = Vec::from_iter(frame.items.chunks(2).map(|it| [it[0].clone(), it[1].clone()]));
        fields.retain_mut(|[name, value]| keeps(&name.body, value));
        fields.sort();
        frame.line = frame.line[..1].to_owned();
        frame.items = fields.concat();
    }
}

/// Rounds times to what a test cannot take, and removes the size of the radix tree, which is only estimated.
fn normalize_stream_info(frame: &mut Frame, is_pending: bool) {
    let round = |time: &mut Frame, unit: i64| {
        if let Ok(ms) = time.line[1..].parse::<i64>() {
            time.line = format!("~{}", ms.div_euclid(unit).min(10));
        }
    };
    if frame.line.starts_with(':') && frame.line.len() == ":1700000000000".len() {
        round(frame, 1);
    } else if is_pending && frame.items.len() == 4 && frame.items[2].line.starts_with(':') {
        round(&mut frame.items[2], 100_000);
    }
    edit_fields(frame, |name, value| {
        if let "idle" | "inactive" = name {
            round(value, 100_000);
        }
        !name.starts_with("radix")
    });
}

/// Also removes what Redis 7.2 has changed: it records a consumer's activity, creates one that gets no entries, and
/// corrects a group's counters after a trim.
fn normalize_before_7_2(command: &Words, frame: &mut Frame) {
    fn remove_consumers(frame: &mut Frame) {
        frame.items.iter_mut().for_each(remove_consumers);
        edit_fields(frame, |name, _| !["consumers", "entries-read", "lag"].contains(&name));
    }
    normalize(command, frame);
    let has = |word: &str| command.iter().any(|it| it == word.as_bytes());
    if (has("consumers") || has("createconsumer")) && !frame.line.starts_with('-') && frame.line != "+QUEUED"
    {
        (frame.line, frame.items) = Default::default();
    } else if name_of(command) == b"xinfo" {
        remove_consumers(frame);
    }
}

/// Removes what may differ between correct servers: the order of unordered replies, and the digits of scores.
pub(super) fn normalize(command: &Words, frame: &mut Frame) {
    frame.items.iter_mut().for_each(|item| normalize(command, item));
    let name = name_of(command);
    if let [b'z', ..] | [b'b', b'z', ..] = name
        && let Ok(score) = frame.line.strip_prefix(',').unwrap_or(&frame.body).parse::<f64>()
    {
        frame.line.truncate(1);
        frame.body = (score + 0.0).to_string();
    }
    if let b"xinfo" | b"xpending" = name {
        normalize_stream_info(frame, name == b"xpending");
    }
    let is_flat = frame.items.iter().all(|item| !item.line.starts_with('*'));
    let has_pairs = is_flat && command.iter().any(|word| word.starts_with(b"with"));
    let group = match name {
        b"hgetall" | b"hscan" | b"zscan" => 2,
        b"hrandfield" | b"zrandmember" => 1 + usize::from(has_pairs),
        b"hkeys" | b"hvals" | b"sdiff" | b"sinter" | b"smembers" | b"spop" | b"srandmember" | b"sscan"
        | b"sunion" => 1,
        _ => return,
    };
    let mut groups: Vec<_> = frame.items.chunks(group).collect();
    groups.sort();
    frame.items = groups.concat();
}

fn start(store: &Store) -> Pair<'_> {
    let mut pair = Pair::start(store);
    let is_old = raw::open(pair.server.1).ask(&["info", "server"]).contains("redis_version:7.0");
    pair.normalize = if is_old { normalize_before_7_2 } else { normalize };
    pair
}

pub(super) fn compare(pair: &mut Pair, at: usize, commands: &[Words]) -> Result<(), String> {
    pair.compare(at, commands, &commands.iter().flat_map(|words| encode(words)).collect::<Vec<_>>())
}

pub(super) fn transaction(commands: Vec<Words>) -> Vec<Words> {
    [vec![words("multi")], commands, vec![words("exec")]].concat()
}

/// Commands that add `len` elements to the keys of each type whose names end with `number`.
fn fill(number: usize, len: usize) -> [Words; 5] {
    [("hset h#", "# %"), ("rpush l#", "#"), ("sadd s#", "#"), ("zadd z#", "% #"), ("zadd lex", "0 #")].map(
        |(command, element)| {
            let element = |n: usize| {
                words(&element.replace('#', &(n * number).to_string()).replace('%', &(n % 100).to_string()))
            };
            words(&command.replace('#', &number.to_string()))
                .into_iter()
                .chain((0..len).flat_map(element))
                .collect()
        },
    )
}

pub(super) struct Grammar {
    pub(super) random: Generator,
    templates: Vec<&'static str>,
    pub(super) placeholders: BTreeMap<&'static str, &'static str>,
}

impl Grammar {
    pub(super) fn new(seed: u64, text: &'static str) -> Self {
        let random = Generator {
            rng: Rng::from_u64(seed),
            data: String::new(),
            has_transactions: true,
            unix_seconds: 1 << 32,
        };
        Self {
            random,
            templates: templates(text).collect(),
            placeholders: lines(text).filter_map(|line| line.split_once(" = ")).collect(),
        }
    }

    pub(super) fn expand(&mut self, word: &str) -> Words {
        match (word, self.placeholders.get(word)) {
            ("_", _) => Vec::new(),
            ("EMPTY", _) => vec![Vec::new()],
            ("LONG", _) => vec![vec![b'x'; 100]],
            (_, Some(choices)) => {
                self.random.one_of(choices).split(' ').flat_map(|word| self.expand(word)).collect()
            }
            (_, None) => vec![word.trim_start_matches('!').into()],
        }
    }

    /// A random command whose template starts with none of the `excluded` texts.
    pub(super) fn command(&mut self, excluded: &[&str]) -> Words {
        let is_among =
            |template: &str, starts: &[&str]| starts.iter().any(|start| template.starts_with(start));
        let mut picks = std::iter::repeat_with(|| self.random.pick(&self.templates));
        let template = picks.find(|it| !is_among(it, excluded)).unwrap();
        let mut parts: Vec<&str> = template.split(' ').collect();
        let at = 1 + self.random.rng.below(parts.len() as u64 - 1) as usize;
        match self.random.rng.below(30) {
            0..3 if parts[at].starts_with('@') => parts[at] = "@K",
            _ if template.starts_with('!') || parts[..=at] == ["xgroup", parts[at]] => {}
            0..4 if !is_key(parts[at]) => parts[at] = self.random.one_of(JUNK),
            4 => drop(parts.pop()),
            5 => parts.push(self.random.one_of(JUNK)),
            _ => {}
        }
        let mut command: Words = parts.into_iter().flat_map(|word| self.expand(word)).collect();
        if !is_among(template, &BLOCKING) && self.random.rng.chance(0.15) {
            // Scripts that get the command as arguments use keys that they have not declared.
            let (table, count) = self.random.pick(&[("KEYS", command.len()), ("ARGV", 0)]);
            let script = self.random.pick(&WRAPPERS).replace("KEYS", table);
            command.splice(
                ..0,
                [self.random.one_of("eval,eval,eval,eval_ro"), &script, &count.to_string()].map(Vec::from),
            );
        }
        command
    }

    pub(super) fn commands(&mut self, excluded: &[&str]) -> Vec<Words> {
        (0..self.random.pick(&[1, 2, 6, 20])).map(|_| self.command(excluded)).collect()
    }

    fn run(&mut self, pair: &mut Pair, len: usize) -> Result<(), String> {
        compare(pair, 0, &[words("mset w1 30 w2 -2.5 wa 7")])?;
        compare(pair, 0, &(1..=len).map(|id| words(&format!("xadd x1 {id} n {id}"))).collect::<Vec<_>>())?;
        compare(
            pair,
            0,
            &["xgroup create x1 g 0", "xreadgroup group g c1 count 150 streams x1 >"].map(words),
        )?;
        for round in 0..40 {
            let at = self.random.pick(&[0, 1]);
            if round % 20 == 0 {
                compare(pair, at, &[fill(1, len), fill(2, len)].concat())?;
            }
            match self.random.rng.below(3) {
                0 => compare(pair, at, &self.commands(&BLOCKING))?,
                1 => compare(pair, at, &transaction(self.commands(&[])))?,
                _ => {
                    compare(pair, at, &[words("watch h1 h2 l1 l2 s1 s2 z1 z2 lex b1 b2")])?;
                    // Only in Redis does an LTRIM that removes nothing count as a change.
                    compare(pair, 1 - at, &transaction(vec![self.command(&["ltrim"])]))?;
                    compare(pair, at, &transaction(self.commands(&[])))?;
                }
            }
        }
        let contents = [
            "hgetall h#",
            "lrange l# 0 -1",
            "smembers s#",
            "zrange z# 0 -1 withscores",
            "xinfo stream x# full count 0",
            "get b#",
        ];
        compare(
            pair,
            0,
            &contents.map(|it| ["1", "2"].map(|number| words(&it.replace('#', number)))).concat(),
        )
    }
}

pub(super) fn random_commands_on_collections_get_the_replies_of_a_real_server(store: &Store) {
    compare_random_commands(store, 16, |_| true);
}

pub(super) fn random_commands_on_streams_get_the_replies_of_a_real_server(store: &Store) {
    compare_random_commands(store, 8, |template| template.trim_start_matches('!').starts_with('x'));
}

fn compare_random_commands(store: &Store, count: u64, is_chosen: fn(&&str) -> bool) {
    let mut pair = start(store);
    let mut differences = Vec::new();
    for seed in seeds(count) {
        pair.reset(if seed % 2 == 0 { "2" } else { "3" });
        let mut grammar = Grammar::new(seed, TEMPLATES);
        grammar.templates.retain(is_chosen);
        if let Err(difference) = grammar.run(&mut pair, if seed % 4 < 2 { 4 } else { LARGE }) {
            println!("seed {seed}:\n{}", pair.history.join("\n"));
            differences.push(format!("seed {seed}, {difference}"));
        }
    }
    println!("compared {} commands", pair.compared);
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

pub(super) fn every_command_treats_a_key_of_every_type_as_a_real_server_does(store: &Store) {
    let mut pair = start(store);
    let mut grammar = Grammar::new(0, TEMPLATES);
    let mut differences = Vec::new();
    pair.reset("2");
    for create in ["del k", "set k 1", "hset k a 1", "rpush k 1", "sadd k 1", "zadd k 0 1", "xadd k 1-1 a 1"]
    {
        let prepare = vec![words("del k"), words(create)];
        // A string command takes another path through the gateway if it is sent alone.
        for template in DATA.split(',') {
            compare(&mut pair, 0, &prepare).unwrap();
            differences
                .extend(compare(&mut pair, 0, &[grammar.random.expand(&template.replace('K', "k"))]).err());
            differences.extend(compare(&mut pair, 0, &[words("type k")]).err());
        }
        for template in templates(TEMPLATES) {
            let command =
                template.split(' ').flat_map(|word| grammar.expand(if is_key(word) { "k" } else { word }));
            let commands = [prepare.clone(), vec![command.collect(), words("type k")]].concat();
            differences.extend(compare(&mut pair, 0, &transaction(commands)).err());
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
