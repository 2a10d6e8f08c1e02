//! The memory that commands count, and their reads of many names.

use std::assert_matches;

use super::filled;
use crate::buffer::Meter;
use crate::limits::{Limits, SCRIPT_TIMEOUT};
use crate::protocol::Reply;

#[test]
fn a_command_that_lacks_memory_stops_before_it_reads_the_rows() {
    let mut server = filled(2000);
    server.meter = Meter::new(100 << 10);
    for command in [
        "lrange l 0 -1",
        "hgetall h",
        "smembers s",
        "zrange z 0 -1 withscores",
        "sunionstore t s",
        "zunion 2 z s",
        "sort l get # get #",
        "srandmember s -100000",
        "copy h t",
        "setrange t 1000000 x",
        "setbit t 8000000 1",
    ] {
        let (replies, cost) = server.run(&[command.to_owned()]);
        assert_matches!(replies[..], [Reply::Refused(_)], "{command}");
        assert_eq!(cost.read, 0, "{command}");
    }
}

#[test]
fn the_table_of_a_subsequence_counts_as_memory_and_as_work() {
    let mut server = filled(0);
    server.ask("setrange a 1999 x");
    assert_eq!(server.ask("lcs a a len"), Reply::Integer(2000));
    let (replies, _) = server.run(&vec!["lcs a a len".to_owned(); 100]);
    assert_matches!(replies[..], [Reply::Integer(2000), .., Reply::Refused(_)]);
    server.meter = Meter::new(100 << 10);
    assert_matches!(server.ask("lcs a a len"), Reply::Refused(_));
}

#[test]
fn memory_that_a_command_frees_serves_the_next() {
    let mut server = filled(500);
    server.meter = Meter::new(200 << 10);
    for command in ["lrange l 0 -1", "hset h 1 x"] {
        let (replies, _) = server.run(&vec![command.to_owned(); 1000]);
        assert_eq!(replies.len(), 1000, "{command}");
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn many_names_are_read_as_a_range_or_one_by_one() {
    const NAMES: usize = 5000;
    for (len, read) in [(0, 0), (3000, 3000), (12_000, NAMES)] {
        let mut server = filled(len);
        server.limits = Limits::large(SCRIPT_TIMEOUT, 1 << 30);
        server.answer_limit = Some(usize::MAX);
        for (command, words) in [
            ("sadd s", "#"),
            ("hset h", "# v"),
            ("zadd z", "1 #"),
            ("zadd z nx", "1 #"),
            ("geoadd z", "1 1 #"),
            ("geoadd z nx", "1 1 #"),
        ] {
            let words = (1000..1000 + NAMES).map(|n| words.replace('#', &n.to_string()));
            let (replies, cost) =
                server.clone().run(&[format!("{command} {}", Vec::from_iter(words).join(" "))]);
            assert_eq!(
                replies,
                [Reply::count(NAMES - len.saturating_sub(1000).min(NAMES))],
                "{command}, {len}"
            );
            // The first pass knows no key, so it guesses.
            assert!(cost.read <= read + NAMES && cost.passes <= 3, "{command}, {len}: {cost:?}");
        }
    }
}
