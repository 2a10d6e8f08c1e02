//! The deadlines of hash fields, compared with the server in `HAYSTACK_VALKEY_9`.

use super::super::raw::Frame;
use super::collections::{self, Grammar, compare, name_of, transaction, words};
use super::{Pair, Store, Words, pubsub, seeds, valkey};

pub(super) const TEMPLATES: &str = include_str!("field_expiry.txt");
/// The earliest date in the templates, in seconds.
const DATES: u64 = 4_000_000_000;

/// Turns the dates that a client has given into text, so that they must agree exactly.
fn normalize(command: &Words, frame: &mut Frame) {
    frame.line = frame.line.replace("calling Redis command", "calling command");
    frame.items.iter_mut().for_each(|item| normalize(command, item));
    let first = match name_of(command) {
        b"hexpiretime" => DATES,
        b"hpexpiretime" => DATES * 1000,
        _ => return collections::normalize(command, frame),
    };
    if frame.line.strip_prefix(':').and_then(|it| it.parse::<u64>().ok()).is_some_and(|date| date >= first) {
        frame.line.insert(0, '+');
    }
}

fn run(grammar: &mut Grammar, pair: &mut Pair, len: usize) -> Result<(), String> {
    let names = String::from_iter((0..len).map(|name| format!(" {name}")));
    let pairs = |step| String::from_iter((0..len).step_by(step).map(|name| format!(" {name} 1")));
    let fill = [
        "set text 1".to_owned(),
        format!("hset h1{}", pairs(1)),
        format!("hsetex h1 pxat 4000000000500 fields {}{}", len / 2, pairs(2)),
    ];
    for round in 0..60 {
        let at = grammar.random.pick(&[0, 1]);
        if round % 10 == 0 {
            compare(pair, at, &fill.each_ref().map(|it| words(it)))?;
        }
        let commands = grammar.commands(&[]);
        if grammar.random.rng.chance(0.6) {
            compare(pair, at, &commands)?;
        } else {
            compare(pair, at, &[words("watch h1 h2")])?;
            compare(pair, 1 - at, &[grammar.command(&[])])?;
            compare(pair, at, &transaction(commands))?;
        }
    }
    for key in ["h1", "h2", "{h1}3"] {
        let contents = [format!("hgetall {key}"), format!("hpexpiretime {key} fields {len}{names}")];
        compare(pair, 0, &contents.map(|it| words(&it)))?;
    }
    let moved = format!("hpexpiretime h2 fields {len}{names}");
    compare(pair, 0, &["select 1", "hgetall h2", &moved].map(words))
}

pub(super) fn random_commands_on_deadlines_of_fields_get_the_replies_of_valkey(store: &Store) {
    let mut pair = valkey::start(store);
    pair.normalize = normalize;
    let mut differences = Vec::new();
    for seed in seeds(12) {
        pair.reset(if seed % 2 == 0 { "2" } else { "3" });
        let len = [4, 12, 300][seed as usize % 3];
        if let Err(difference) = run(&mut Grammar::new(seed, TEMPLATES), &mut pair, len) {
            println!("seed {seed}:\n{}", pair.history.join("\n"));
            differences.push(format!("seed {seed}, {difference}"));
        }
    }
    println!("compared {} commands", pair.compared);
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

pub(super) fn commands_on_deadlines_of_fields_have_the_notifications_of_valkey(store: &Store) {
    pubsub::compare_messages(&mut valkey::start(store), include_str!("field_expiry_events.txt"));
}
