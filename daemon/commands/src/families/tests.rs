//! The commands on write buffers. The end-to-end tests compare their options and errors with Redis.

mod costs;
mod geo;
mod groups;
mod memory;
mod model;
mod renames;
mod server;

use std::assert_matches;
use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_kit::scaled;
use haystack_wire::layout::names;
use haystack_wire::message::rows::{Index, Row};
use haystack_wire::rng::Rng;

use super::{hash, list, set, sort, sorted_set};
use crate::limits::{Limits, SCRIPT_TIMEOUT};
use crate::protocol::{Limit, OK, Reply};
use model::{Model, Step};
use server::Server;

/// One command for each number, which replaces `#` in the template.
fn numbered(template: &str, numbers: impl Iterator<Item = usize>) -> Vec<String> {
    numbers.flat_map(|n| template.split("; ").map(move |it| it.replace('#', &n.to_string()))).collect()
}

/// A server whose keys `h`, `l`, `s` and `z` hold the numbers below `len`.
fn filled(len: usize) -> Server {
    let mut server = Server::default();
    server.limits = BULK;
    server.run(&numbered("hset h # #; rpush l #; sadd s #; zadd z # #", 0..len));
    server.limits = Limits::SMALL;
    server
}

#[test]
fn random_batches_on_write_buffers_match_a_plain_model() {
    for seed in 0..scaled(120) {
        let mut rng = Rng::from_u64(seed);
        let mut server = Server::default();
        server.checks_overlays = true;
        let mut model = Model::default();
        for _ in 0..60 {
            server.answer_limit = [None, Some(1), Some(3), Some(100)][rng.below(4) as usize];
            let steps: Vec<Step> =
                (0..=rng.below(24)).map(|_| Step::random(&mut rng, seed as usize % 4)).collect();
            let commands: Vec<String> = steps.iter().map(Step::command).collect();
            for (step, reply) in steps.iter().zip(server.run(&commands).0) {
                assert_eq!(
                    reply,
                    model.apply(step, &reply),
                    "seed {seed}: {} in {commands:?}",
                    step.command()
                );
            }
        }
    }
}

#[test]
fn commands_beyond_the_limits_are_refused_before_they_read_or_write() {
    let mut server = filled(300);
    server.run(&numbered("xadd x #-1 a b", 0..300));
    server.limits = Limits { read_rows: 200, edited_rows: 100, ..Limits::SMALL };
    let commands = "lrange l 0 -1; lpop l 400; sort l; zunionstore d 1 z; ltrim l 0 149; rpop l 101; zpopmin z 51; \
                    zremrangebyrank z 0 149; zrangestore d z 0 50; copy h d; rename z d; spop s 101; xtrim x maxlen 150";
    for command in numbered(commands, 0..1) {
        let (replies, cost) = server.run(std::slice::from_ref(&command));
        assert_matches!(&replies[0], Reply::Refused(error) if error.limit == Limit::Elements, "{command}");
        assert!(cost.read <= 2 && cost.written == 0, "{command}: {cost:?}");
    }
}

const BULK: Limits = Limits::large(SCRIPT_TIMEOUT, 1 << 30);

#[test]
fn random_batches_with_cuts_and_moves_match_a_plain_model() {
    let mut cuts = 0;
    for seed in 0..scaled(120) {
        let mut rng = Rng::from_u64(seed);
        let mut server = Server::default();
        let mut model = Model::default();
        // Every trim of more than one element is a cut.
        server.limits = Limits { edited_rows: 1, ..BULK };
        for _ in 0..40 {
            server.answer_limit = [None, Some(1), Some(3), Some(100)][rng.below(4) as usize];
            let steps: Vec<Step> =
                (0..=rng.below(40)).map(|_| Step::around_trims(&mut rng, seed % 2 == 0)).collect();
            let commands: Vec<String> = steps.iter().map(Step::command).collect();
            for (step, reply) in steps.iter().zip(server.run(&commands).0) {
                assert_eq!(
                    reply,
                    model.apply(step, &reply),
                    "seed {seed}: {} in {commands:?}",
                    step.command()
                );
            }
            let mut indexes = server.keys.values().map(|rows| &rows.indexes);
            assert!(seed % 2 == 0 || indexes.all(|[names, order]| names.len() == order.len()), "seed {seed}");
        }
        cuts += server.cuts;
    }
    assert!(cuts > scaled(1000), "{cuts}");
}

#[test]
#[ignore = "tests/run full-size"]
fn cuts_and_moves_read_and_write_few_rows_and_later_commands_see_them() {
    let mut large = filled(30_000);
    large.limits = BULK;
    large.run(&numbered("xadd x #-1 a b", 0..30_000));
    let run = |commands: &str| large.clone().run(&numbered(commands, 0..1));
    for (commands, last) in [
        ("ltrim l 10000 19999; lindex l -1", Reply::bulk("19999")),
        ("rpush l new; ltrim l 15000 -1; ltrim l 7000 -1; lindex l 0", Reply::bulk("22000")),
        ("zremrangebyscore z 100 29899; zrank z 29900", Reply::Integer(100)),
        ("zadd z 0.5 500; zremrangebyrank z 100 29000; zadd z 1 500 1 600", Reply::Integer(1)),
        ("xtrim x maxlen 20000; xadd x minid 20000 40000-0 a b; xlen x", Reply::Integer(10_001)),
        ("rename z other; zremrangebyrank other 0 9999; zcard other", Reply::Integer(20_000)),
    ] {
        let (replies, cost) = run(commands);
        assert_eq!(replies.last(), Some(&last), "{commands}");
        assert!(cost.read < 20 && cost.written < 10, "{commands}: {cost:?}");
    }
    let page = Reply::strings(["0", "0", "29999", "29999"].map(Bytes::from));
    assert_eq!(run("zremrangebyrank z 1 -2; zscan z 0").0[1], Reply::Array(vec![Reply::bulk("0"), page]));
    let (replies, _) = run("ltrim l 100 -101; lpos l 50; lpos l 29950 rank -1; lpos l 20000");
    assert_eq!(replies[1..], [Reply::Nil, Reply::Nil, Reply::Integer(19_900)]);
}

/// Changes rows and metadata arbitrarily, as a native client can.
fn corrupt(server: &mut Server, rng: &mut Rng) {
    let garbage =
        |rng: &mut Rng| Bytes::from(vec![[0, 0x80, 0xff][rng.below(3) as usize]; rng.below(20) as usize]);
    for key in server.keys.values_mut() {
        key.metadata = garbage(rng);
        for rows in &mut key.indexes {
            let kept = rng.below(4) as f64 / 3.0;
            rows.retain(|_| rng.chance(kept));
            for row in rows.iter_mut().step_by(3) {
                row.value = garbage(rng);
            }
            rows.extend((0..rng.below(4)).map(|_| Row { subkey: garbage(rng), value: garbage(rng) }));
            rows.sort_by(|a, b| a.subkey.cmp(&b.subkey));
            rows.dedup_by(|a, b| a.subkey == b.subkey);
        }
    }
}

#[test]
fn extreme_arguments_and_garbage_rows_cause_no_panic_and_errors_change_nothing() {
    const NUMBERS: &str =
        "0,1,1,2,5,-1,-3,9223372036854775807,-9223372036854775807,-9223372036854775808,4294967295,inf";
    const OTHERS: &str =
        "K,K,l,z,,-,+,[1,(2,left,max,after,count N,rank N,limit N N,byscore,rev,incr,weights N,by *,store l";
    let definitions = [hash::COMMANDS, list::COMMANDS, set::COMMANDS, sort::COMMANDS, sorted_set::COMMANDS];
    let definitions = definitions.into_iter().flatten().collect::<Vec<_>>();
    let mut rng = Rng::from_u64(0);
    let one_of = |rng: &mut Rng, list: &'static str| {
        list.split(',').nth(rng.below(list.split(',').count() as u64) as usize).unwrap()
    };
    let command = |rng: &mut Rng| {
        let definition = definitions[rng.below(definitions.len() as u64) as usize];
        let key = &definition.name.trim_start_matches('b')[..1].replace('r', "l");
        let mut words = vec![definition.name, one_of(rng, "K,K,K,N")];
        for _ in
            2..u64::from(definition.arity.unsigned_abs()) + rng.below(3) * u64::from(definition.arity < 0)
        {
            words.extend(if rng.chance(0.6) { "N" } else { one_of(rng, OTHERS) }.split(' '));
        }
        let words: Vec<_> =
            words.into_iter().map(|word| if word == "N" { one_of(rng, NUMBERS) } else { word }).collect();
        words.join(" ").replace('K', key)
    };
    for round in 0..scaled(1500) {
        let mut server = filled(8);
        server.answer_limit = rng.chance(0.5).then_some(3);
        if round % 4 == 0 {
            server.limits = BULK;
        }
        if round % 3 > 0 {
            corrupt(&mut server, &mut rng);
        }
        server.run(&[(); 60].map(|()| command(&mut rng)));
        for commands in [(); 20].map(|()| [command(&mut rng)]) {
            let (replies, cost) = server.run(&commands);
            assert!(cost.written == 0 || !matches!(replies[0], Reply::Error(_)), "{commands:?}: {replies:?}");
        }
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn a_batch_on_a_large_collection_reads_few_rows_in_few_passes() {
    const BATCH: usize = 256;
    let mut large = filled(30_000);
    large.ask("sadd few 1 2 3");
    // Each template has its most passes, and its most rows and ranks per repetition.
    for (template, passes, read) in [
        ("lpush l #; rpush l #; llen l", 1, 0),
        ("lpush l #; rpop l", 1, 1),
        ("lpop l 3", 2, 4),
        ("lmove l other left right", 2, 2),
        ("lpush l #; ltrim l 0 29999", 3, 3),
        ("lrange l 0 4; ltrim l 5 -1", 2, 11),
        ("lindex l #; lset l # new", 2, 3),
        ("lpush l new#; lrem l 1 new#; lpos l 29990 rank -1", 3, 100),
        ("hincrby h # 1; hset h new# 1; hdel h #", 1, 2),
        ("hscan h #00000", 3, 12),
        ("sadd s new#; srem s #", 1, 2),
        ("spop s", 4, 2),
        ("sadd s new#; spop s 2", 6, 5),
        ("sinter s few; sdiff few s", 3, 1),
        ("zincrby z 0.5 #; zscore z #; zrem z #", 1, 1),
        ("zadd z # new#; zpopmin z", 2, 3),
        ("zincrby z 9 #; zrevrank z #", 2, 3),
        ("zrangebyscore z # +inf limit 1000 2", 3, 3),
        ("zadd z 30000# new#; zremrangebyrank z 0 -30001", 4, 5),
        ("zrandmember z -3", 2, 3),
        ("ltrim l 0 9", 2, 11),
    ] {
        let (replies, cost) = large.clone().run(&numbered(template, (0..BATCH).map(|n| n * 100)));
        assert!(!replies.iter().any(|reply| matches!(reply, Reply::Error(_))), "{template}");
        assert!(cost.passes <= passes && cost.read <= read * BATCH, "{template}: {cost:?}");
    }
}

#[test]
fn searches_that_skip_rows_see_the_changes_of_their_batch() {
    // Long elements make a short list large enough for skipping.
    let element = |n: u64| format!("{n}{}", "x".repeat(16_000));
    for seed in 0..scaled(40) {
        let mut rng = Rng::from_u64(seed);
        let mut server = Server::default();
        let mut list: Vec<u64> = (0..200).map(|_| rng.below(60)).collect();
        server.run(&list.iter().map(|n| format!("rpush l {}", element(*n))).collect::<Vec<_>>());
        assert!(server.run(&["lrem l 0 absent".to_owned()]).1.read < 50);
        server.answer_limit = rng.chance(0.5).then_some(30);
        let step = |_| {
            let n = rng.below(60);
            let at = rng.below(list.len() as u64) as usize;
            let value = element(n);
            let ranks = (0..list.len()).filter(|at| list[*at] == n).collect::<Vec<_>>();
            let replies = ranks.iter().map(|rank| Reply::count(*rank));
            match (rng.below(6), &ranks[..]) {
                (0, _) => {
                    list[at] = n;
                    (format!("lset l {at} {value}"), OK)
                }
                (1, [first, ..]) => {
                    list.insert(*first, n / 2);
                    (format!("linsert l before {value} {}", element(n / 2)), Reply::count(list.len()))
                }
                (2, [.., last]) => {
                    list.remove(*last);
                    (format!("lrem l -1 {value}"), Reply::Integer(1))
                }
                (3, _) => {
                    list.retain(|it| *it != n);
                    (format!("lrem l 0 {value}"), Reply::count(ranks.len()))
                }
                (4, _) => (format!("lpos l {value} count 0"), Reply::Array(replies.collect())),
                _ => (format!("lpos l {value} count 0 rank -1"), Reply::Array(replies.rev().collect())),
            }
        };
        let (commands, expected): (Vec<_>, Vec<_>) = (0..16).map(step).unzip();
        assert_eq!(server.run(&commands).0, expected, "seed {seed}");
        assert!(
            server.ask("lrange l 0 -1") == Reply::strings(list.iter().map(|n| element(*n).into())),
            "seed {seed}"
        );
    }
}

#[test]
fn a_search_passes_many_pushed_elements_within_the_work_limit() {
    let element = |n: u64| format!("{n}{}", "x".repeat(16_000));
    let mut server = Server::default();
    server.limits = BULK;
    server.run(&(0..200).map(|n| format!("rpush l {}", element(n))).collect::<Vec<_>>());
    for (push, wanted, rank, expected) in [("lpush", 1, 1, 20_001), ("rpush", 198, -1, 198)] {
        let commands =
            [format!("{push} l{}", " a".repeat(20_000)), format!("lpos l {} rank {rank}", element(wanted))];
        assert_eq!(server.clone().run(&commands).0[1], Reply::Integer(expected));
    }
}

#[test]
fn commands_that_change_nothing_write_nothing() {
    let commands = "sadd s #; srem s x; smove s s #; spop s 0; zadd z # #; zadd z xx 1 x; zincrby z 0 #; zremrangebyscore z 20 30; \
                    hsetnx h # x; hdel h x; ltrim l 0 -1; lrem l 0 x; lpop l 0; lpushx x #; ltrim x 1 0; sinterstore x s y; sort y store x";
    assert_eq!(filled(10).run(&numbered(commands, 0..10)).1.written, 0);
}

#[test]
#[ignore = "tests/run full-size"]
fn repeated_insertions_at_one_spot_keep_positions_short() {
    let ranks: [fn(usize) -> usize; 3] = [|_| 1, |len| len - 1, |len| len / 2];
    for rank in ranks {
        let mut server = filled(2);
        let mut expected = vec![0, 1];
        for new in 2..1200 {
            server.ask(&format!("linsert l before {} {new}", expected[rank(new)]));
            expected.insert(rank(new), new);
        }
        server.run(&numbered("lpush l #; rpush l #", 0..1));
        let expected = [&[0], &expected[..], &[0]].concat();
        assert_eq!(
            server.ask("lrange l 0 -1"),
            Reply::strings(expected.iter().map(|n| n.to_string().into()))
        );
        let rows = &server.keys[&b"l"[..]].indexes[Index::Order as usize];
        assert!(rows.iter().all(|row| row.subkey.len() <= 48));
    }
}

#[test]
fn random_picks_are_uniform_among_stored_and_new_members() {
    for (command, size) in
        [("srandmember s 1", 1), ("srandmember s -3", 3), ("srandmember s 4", 4), ("srandmember s 6", 6)]
    {
        let commands = [numbered("srem s #; sadd s new#", 0..4), numbered(command, 0..6000 / size)].concat();
        let mut counts = BTreeMap::new();
        for reply in filled(10).run(&commands).0 {
            let Reply::Array(members) = reply else { continue };
            members.iter().for_each(|member| *counts.entry(format!("{member:?}")).or_insert(0) += 1);
        }
        assert!(counts.len() == 10 && counts.values().all(|count| (500..700).contains(count)), "{counts:?}");
    }
}

#[test]
fn members_with_the_same_hash_share_a_scan_page() {
    let mut server = filled(300);
    let rows = &mut server.keys.get_mut(&b"s"[..]).unwrap().indexes[Index::Names as usize];
    for (n, row) in (0..).zip(rows) {
        row.subkey = [&names::first_with_hash(n / 5)[..], &[b'a' + (n % 5) as u8]].concat().into();
    }
    for (cursor, next) in [(0, "1"), (7, "8"), (59, "0")] {
        let page = Reply::strings(["a", "b", "c", "d", "e"].map(Bytes::from));
        assert_eq!(
            server.ask(&format!("sscan s {cursor} count 2")),
            Reply::Array(vec![Reply::bulk(next), page])
        );
    }
}

#[test]
fn ranges_by_member_work_if_scores_rise_with_the_members() {
    let mut server = Server::default();
    server.run(&numbered("zadd z # #", 1000..2000));
    for n in (1000..2000).step_by(37) {
        assert_eq!(server.ask(&format!("zlexcount z - ({n}")), Reply::count(n - 1000));
        assert_eq!(server.ask(&format!("zlexcount z ({n} [x")), Reply::count(1999 - n));
    }
}

/// The reference server of the end-to-end tests may be Redis 7.0, which lacks these.
#[test]
fn ranks_with_scores_and_the_digits_of_scores_follow_redis_7_2() {
    let mut server = filled(3);
    assert_eq!(
        server.ask("zrevrank z 2 withscore"),
        Reply::Array(vec![Reply::Integer(0), Reply::Double(2.0)])
    );
    assert_eq!(server.ask("zrank z x withscore"), Reply::NilArray);
    for text in
        "0 -0 0.1 -inf 1234567890123456768 5e+18 12345678901234000000 0.000001 1e-7 1.234e-4 0.001234567"
            .split(' ')
    {
        assert_eq!(Reply::digits(text.parse().unwrap()), text);
    }
}
