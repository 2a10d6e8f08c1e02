//! Consumer groups on write buffers.

use std::assert_matches;

use haystack_kit::scaled;
use haystack_wire::layout::stream::groups::{NAME_BYTES_MAX, Record};

use super::*;

const TEMPLATES: &str = "xadd x * f v;xadd x * f v;xadd x maxlen N * f v;xtrim x maxlen N;xdel x I;\
    xgroup create x G I mkstream;xgroup create x G 0;xgroup setid x G I;xgroup destroy x G;xgroup delconsumer x G C;\
    xreadgroup group G C count N streams x >;xreadgroup group G C streams x x > >;xreadgroup group G C streams x I;\
    xreadgroup group G C noack count 1 streams x >;xack x G I I;xclaim x G C 0 I I;xclaim x G C 0 I I force justid;\
    xautoclaim x G C 0 I count N;xautoclaim x G C 1 0 justid;xpending x G;xpending x G I + N C;xinfo groups x;\
    xinfo stream x full count 0";

fn random_command(rng: &mut Rng) -> String {
    let template = TEMPLATES.split(';').nth(rng.below(TEMPLATES.split(';').count() as u64) as usize).unwrap();
    let word = |word: &str| match word {
        "G" | "C" => format!("{word}{}", rng.below(2)),
        "I" => format!("0-{}", rng.below(40)),
        "N" => (1 + rng.below(30)).to_string(),
        _ => word.to_owned(),
    };
    template.split(' ').map(word).collect::<Vec<_>>().join(" ")
}

/// A stream whose group `G0` has delivered `len` entries to each of two consumers, and has ten left.
fn delivered(len: usize) -> Server {
    let mut server = Server::default();
    server.limits = BULK;
    server.run(&numbered("xadd x * f v", 0..2 * len + 10));
    server.ask("xgroup create x G0 0");
    server.run(&numbered(&format!("xreadgroup group G0 C# count {len} streams x >"), 0..2));
    server
}

fn rows(server: &Server) -> Vec<&[Vec<Row>; 2]> {
    server.keys.values().map(|rows| &rows.indexes).collect()
}

#[test]
fn batches_with_short_answers_and_cuts_match_single_commands() {
    let mut cuts = 0;
    for seed in 0..scaled(150) {
        let mut rng = Rng::from_u64(seed);
        let mut plain = delivered(12);
        let mut batched = delivered(12);
        plain.limits = Limits::SMALL;
        for _ in 0..12 {
            batched.answer_limit = [None, Some(1), Some(3), Some(100)][rng.below(4) as usize];
            let commands = Vec::from_iter((0..=rng.below(8)).map(|_| random_command(&mut rng)));
            let expected = Vec::from_iter(commands.iter().map(|command| plain.ask(command)));
            assert_eq!(batched.run(&commands).0, expected, "seed {seed}: {commands:?}");
            assert_eq!(rows(&batched), rows(&plain), "seed {seed}: {commands:?}");
        }
        // Each pending entry has exactly one row in its consumer.
        let [names, _] = rows(&plain)[0];
        let owned = names.iter().filter_map(|row| match Record::from_row(row)? {
            Record::Pending(pending) => Some(pending.owned_row().subkey),
            _ => None,
        });
        let derived = names.iter().filter(|row| Record::from_row(row).is_none());
        assert!(std::collections::BTreeSet::from_iter(owned).iter().eq(derived.map(|row| &row.subkey)));
        cuts += batched.cuts;
    }
    assert!(cuts > scaled(50), "{cuts}");
}

#[test]
fn lag_is_the_number_of_undelivered_entries_unless_a_deletion_hides_it() {
    let mut server = delivered(1);
    for (command, read, lag) in [
        ("xlen x", Reply::Integer(2), Reply::Integer(10)),
        ("xtrim x maxlen 6", Reply::Integer(2), Reply::Integer(6)),
        ("xreadgroup group G0 C count 2 streams x >", Reply::Integer(8), Reply::Integer(4)),
        ("xdel x 0-10", Reply::Integer(8), Reply::Nil),
        ("xreadgroup group G0 C count 2 streams x >", Reply::Nil, Reply::Nil),
        ("xreadgroup group G0 C streams x >", Reply::Integer(12), Reply::Integer(0)),
        ("xadd x maxlen 0 * f v", Reply::Integer(12), Reply::Integer(0)),
    ] {
        server.ask(command);
        let Reply::Array(groups) = server.ask("xinfo groups x") else { panic!("{command}") };
        let Reply::Map(fields) = &groups[0] else { panic!("{command}") };
        assert_eq!([&fields[4].1, &fields[5].1], [&read, &lag], "{command}");
    }
}

#[test]
fn a_delivery_stops_at_its_limits_and_the_next_one_continues() {
    let count = |reply: Reply| match &reply {
        Reply::NestedMap(streams) if let Reply::Array(entries) = &streams[0].1 => entries.len(),
        Reply::Array(parts) if let Reply::Array(entries) = &parts[1] => entries.len(),
        other => panic!("{other:?}"),
    };
    // Short fields take far more bytes in a reply than in their rows.
    for (fields, limit, first) in [
        (format!("f {}", "v".repeat((32 << 10) - 64)), 100, 32),
        ("f v ".repeat(2889) + "f v", 100, 26),
        ("f v".into(), 30, 30),
    ] {
        let mut server = delivered(1);
        server.ask("xgroup create x G1 $");
        (0..40).for_each(|_| drop(server.ask(&format!("xadd x * {fields}"))));
        server.limits.delivered_entries = limit;
        server.limits.delivered_bytes = 1 << 20;
        server.answer_limit = Some(3);
        assert_eq!(count(server.ask("xreadgroup group G1 C streams x >")), first);
        assert_eq!(count(server.ask("xreadgroup group G1 C streams x >")), 40 - first);
        assert_eq!(count(server.ask("xreadgroup group G1 C streams x 0")), first);
        assert_eq!(count(server.ask("xautoclaim x G1 D 0 0")), first);
        assert_eq!(count(server.ask("xreadgroup group G1 C streams x 0")), 40 - first);
    }
}

#[test]
fn a_long_name_is_refused_where_it_would_be_stored_and_otherwise_not_found() {
    let mut server = delivered(1);
    let name = "n".repeat(NAME_BYTES_MAX);
    assert_eq!(server.ask(&format!("xgroup create x {name} 0")), OK);
    assert_matches!(server.ask(&format!("xreadgroup group {name} {name} streams x >")), Reply::NestedMap(_));
    let before = server.clone();
    for command in ["xgroup create x # 0", "xreadgroup group G0 # streams x >", "xclaim x G0 # 0 0-1"] {
        let reply = server.ask(&command.replace('#', &name.repeat(3)));
        assert_matches!(reply, Reply::Refused(error) if error.limit == Limit::NameSize, "{command}");
    }
    for command in ["xack x # 0-1", "xgroup destroy x #", "xgroup delconsumer x G0 #"] {
        assert_eq!(server.ask(&command.replace('#', &name.repeat(3))), Reply::Integer(0), "{command}");
    }
    assert_eq!(rows(&server), rows(&before));
}

#[test]
fn garbage_rows_cause_no_panic() {
    let mut rng = Rng::from_u64(0);
    for round in 0..scaled(500) {
        let mut server = delivered(4);
        server.answer_limit = rng.chance(0.5).then_some(3);
        if round % 2 == 0 {
            server.limits = Limits::SMALL;
        }
        corrupt(&mut server, &mut rng);
        assert_eq!(server.run(&[(); 30].map(|()| random_command(&mut rng))).0.len(), 30);
    }
}
