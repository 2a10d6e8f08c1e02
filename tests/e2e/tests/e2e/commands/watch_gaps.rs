//! A watcher also learns of changes that no client has made: by an event, or else by an error.

use rustix::process::Signal;

use super::restore::backup;
use super::tokens::force_recovery;
use super::watch::token;
use super::*;

#[test]
#[ignore = "tests/run e2e"]
fn a_forced_recovery_ends_a_watch_and_invalidates_its_token() {
    let mut cluster = Cluster::found(3, &["--partitions=1", "--durable=false"]);
    let watch = spawn(&mut command(&cluster, "watch k"));
    let established = watch.err.next();
    force_recovery(&mut cluster);
    let (_, said) = watch.expect_exit(3);
    assert!(said.contains("changes were missed"), "{said}");
    fails(&cluster, &format!("watch k --resume {}", token(&established)), 3, "changes were missed");
}

#[test]
#[ignore = "tests/run e2e"]
fn a_full_restore_invalidates_the_tokens_of_both_clusters_and_a_prefix_restore_is_a_change() {
    let [source, target] = &[cluster(), cluster()];
    ok(source, "put k saved");
    let file = backup(source);
    let watches = [source, target].map(|cluster| spawn(&mut command(cluster, "watch k")));
    let established = watches.each_ref().map(|watch| watch.err.next());

    ok(source, "delete k");
    run(source, "restore - --prefix k", &file, 0);
    assert_eq!([watches[0].out.next(), watches[0].out.next()], ["delete\tk", "put\tk\tsaved"]);

    run(target, "restore -", &file, 0);
    for (line, phrase) in established.iter().zip(["another cluster", "changes were missed"]) {
        let resumed = spawn(&mut command(target, &format!("watch k --resume {}", token(line))));
        let said = resumed.err.next();
        assert!(said.contains(phrase), "{said}");
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn an_initial_watch_starts_over_in_a_cluster_that_was_restored_at_the_same_address() {
    let mut cluster = Cluster::durable(1, &["--partitions=1"]);
    ok(&cluster, "put k saved");
    let file = backup(&cluster);
    ok(&cluster, "put k lost");
    let watch = spawn(&mut command(&cluster, "watch k --initial"));
    assert_eq!([watch.out.next(), watch.out.next()], ["put\tk\tlost", "synced"]);
    // The watch must not see the new cluster while that is empty.
    watch.signal(Signal::STOP);
    cluster.kill_all();
    cluster.lose_disk("n1");
    cluster.start_all();
    run(&cluster, "restore -", &file, 0);
    watch.signal(Signal::CONT);
    assert_eq!([(); 3].map(|()| watch.out.next()), ["reset", "put\tk\tsaved", "synced"]);
}

#[test]
#[ignore = "tests/run e2e"]
fn a_watcher_sees_an_eviction_as_a_delete() {
    let cluster = &Cluster::found(1, &["--partitions=1", "--memory-limit=16MiB"]);
    ok(cluster, "cache add --prefix page:");
    ok(cluster, "put page:old 1 --ttl 1h");
    let watch = spawn(&mut command(cluster, "watch page:old"));
    watch.err.next();
    let value = "v".repeat(100_000);
    let pages = Vec::from_iter((0..400).map(|number| format!("page:{number}\t{value}\n")));
    run(cluster, "load -", pages.concat(), 0);
    run(cluster, "get page:old", "", 1);
    assert_eq!(watch.out.next(), "delete\tpage:old");
}
