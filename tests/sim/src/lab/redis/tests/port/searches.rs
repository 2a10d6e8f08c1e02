//! A search of a list is evaluated again whenever it has missed data, so its passes must not grow like its input.

use super::*;

/// Checks that a command with eight times the input takes less than twice the passes.
fn assert_few_passes(passes: [u64; 2]) {
    assert!(passes[0] > 0 && passes[1] < 2 * passes[0], "{passes:?} passes");
}

#[test]
#[ignore = "tests/run simulations"]
fn a_search_with_many_matches_reads_further_in_each_pass() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    let element = format!("{} {0} {0} x", "y".repeat(4000));
    let passes = [500, 4000].map(|matches| {
        (0..matches / 100).for_each(|_| load(redis, &format!("RPUSH {matches}"), &element, 100));
        let ranks = Vec::from_iter((0..matches).map(|at| format!(":{}", 4 * at + 3)));
        let work = store.work(|| {
            let found = run(redis, &format!("LPOS {matches} x COUNT 0")).items;
            assert!(found.iter().map(|it| &it.line).eq(&ranks));
            let found = run(redis, &format!("LPOS {matches} x RANK -1 COUNT 0")).items;
            assert!(found.iter().rev().map(|it| &it.line).eq(&ranks));
            check(redis, &format!("LREM {matches} 0 x"), &format!(":{matches}"));
        });
        work.passes
    });
    assert_few_passes(passes);
}

#[test]
#[ignore = "tests/run simulations"]
fn the_searches_of_a_transaction_share_their_passes() {
    const JOBS: usize = 60_000;
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    load(redis, "RPUSH queue", "job:00000000:#", JOBS);
    let mut jobs = (1..).map(|at| at * 7919 % JOBS);
    let passes = [20, 160].map(|count| {
        let cancel = |job| format!("LREM queue {} job:00000000:{job}", if job % 3 == 0 { -1 } else { 1 });
        let lines = Vec::from_iter(jobs.by_ref().take(count).map(cancel));
        let work = store.work(|| {
            check(redis, "MULTI", "+OK");
            lines.iter().for_each(|line| check(redis, line, "+QUEUED"));
            check(redis, "EXEC", &format!("*{count}{}", " :1".repeat(count)));
        });
        work.passes
    });
    assert_few_passes(passes);
    check(redis, "LLEN queue", &format!(":{}", JOBS - 180));
}
