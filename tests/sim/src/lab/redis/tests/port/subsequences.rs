//! `LCS` across partitions, and its limits. The end-to-end tests compare its results with Valkey's.

use super::*;

#[test]
fn strings_in_different_partitions_are_compared_alone_in_a_transaction_and_in_a_script() {
    let store = Settings::single(4).start();
    let redis = &mut store.raw(0);
    check(redis, "MSET {a} ohmytext {b} mynewtext; LCS {a} {b}", "$6 mytext");
    check(redis, "MULTI; APPEND {a} !; APPEND {b} ?!; LCS {a} {b} LEN; EXEC", "*3 :9 :11 :7");
    check(
        redis,
        "EVAL return(redis.call('lcs','{a}','{b}','idx','minmatchlen',4,'withmatchlen')) 0",
        "*4 $7 matches *1 *3 *2 :4 :7 *2 :5 :8 :4 $3 len :7",
    );
}

#[test]
fn the_largest_table_is_computed_and_a_larger_one_is_refused_before_its_strings_are_read() {
    let store = Settings { daemons: 2, replicas: 1, ..Settings::default() }.start();
    let redis = &mut store.raw(1 - store.leader("{a}").unwrap());
    // With its further row and column, this table has 2^27 cells. It needs more memory than the ordinary lane has.
    check(redis, "SETRANGE {a} 16382 x; SETRANGE {b} 8190 x; LCS {a} {b} LEN", ":8191");
    let refusal = "-ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len";
    check(redis, "APPEND {b} x; LCS {a} {b} LEN", refusal);
    check(redis, "SETRANGE {a} 999999 x", ":1000000");
    let work = store.work(|| check(redis, "LCS {a} {a}", refusal));
    assert!(work.bytes < 50_000, "{work:?}");
}
