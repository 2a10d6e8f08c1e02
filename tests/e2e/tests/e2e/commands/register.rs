//! Tests of `haystackctl register`.

use std::io::Write as _;

use haystack_e2e::poll;
use rustix::process::Signal;

use super::*;

/// Registers a command that says when it runs, and exits with the status that it reads.
fn register(cluster: &Cluster, options: &str) -> Process {
    let script = "trap 'echo usr1' USR1; echo ready; until read status; do :; done; exit $status";
    let service = spawn(command(cluster, &format!("register {options} -- sh -c")).arg(script));
    assert_eq!(service.out.next(), "ready");
    service
}

/// Ends the command, and returns what `haystackctl` has said since the last line that was read.
fn end(mut service: Process, status: i32) -> String {
    writeln!(service.child.stdin.as_mut().unwrap(), "{status}").unwrap();
    service.expect_exit(status).1
}

fn watch(cluster: &Cluster) -> Process {
    let watch = spawn(&mut command(cluster, "watch web"));
    watch.err.next();
    watch
}

#[test]
fn a_key_is_renewed_unseen_recreated_and_deleted_with_its_command() {
    let cluster = &cluster();
    let watch = watch(cluster);
    let service = register(cluster, "web here --ttl 9s");
    assert_eq!(watch.out.next(), "put\tweb\there");
    let mut before = f64::MAX;
    poll("a renewal", || {
        let now = ttl(cluster, "web");
        (std::mem::replace(&mut before, now) < now).then_some(())
    });
    ok(cluster, "delete web");
    assert_eq!([watch.out.next(), watch.out.next()], ["delete\tweb", "put\tweb\there"]);
    assert_eq!(end(service, 42), "");
    assert_eq!(watch.out.next(), "delete\tweb");
}

#[test]
fn an_old_process_neither_renews_nor_deletes_the_key_of_its_successor() {
    let cluster = &cluster();
    let old = register(cluster, "web same --ttl 3s");
    let newer = register(cluster, "web same --ttl 1h");
    assert!(old.err.next().contains("another client has written `web`"));
    assert!(ttl(cluster, "web") > 3.0);
    let successor = register(cluster, "web same --ttl 1h");
    end(newer, 0);
    assert_eq!(ok(cluster, "get web"), "same");
    end(successor, 0);
    assert!(old.err.next().contains("`web` is registered"));
    end(old, 0);
    fails(cluster, "get web", 1, "no key");
}

#[test]
fn a_second_copy_that_fails_leaves_the_service_registered() {
    let cluster = &cluster();
    let watch = watch(cluster);
    // No renewal is due during the test.
    let service = register(cluster, "web here --ttl 1h");
    assert_eq!(watch.out.next(), "put\tweb\there");
    for (program, status, message) in [("false", 1, ""), ("/no/such/program", 127, "cannot run")] {
        fails(cluster, &format!("register web there -- {program}"), status, message);
        assert_eq!([(); 3].map(|()| watch.out.next()), ["put\tweb\tthere", "delete\tweb", "put\tweb\there"]);
    }
    end(service, 0);
    fails(cluster, "get web", 1, "no key");
}

#[test]
fn a_service_is_unregistered_as_soon_as_it_is_told_to_stop() {
    let cluster = &cluster();
    let watch = watch(cluster);
    let script = "trap '' TERM; echo ready; read status; exit $status";
    let service = spawn(command(cluster, "register web here --ttl 1h -- sh -c").arg(script));
    assert_eq!([service.out.next(), watch.out.next()], ["ready", "put\tweb\there"]);
    service.signal(Signal::TERM);
    assert_eq!(watch.out.next(), "delete\tweb");
    assert_eq!(end(service, 7), "");
}

#[test]
fn register_forwards_signals_and_reports_commands_that_cannot_run() {
    let cluster = &cluster();
    let service = register(cluster, "web here --ttl 1h --db 5");
    assert_eq!(ok(cluster, "get web --db 5"), "here");
    service.signal(Signal::USR1);
    assert_eq!(service.out.next(), "usr1");
    service.signal(Signal::TERM);
    service.expect_exit(143);
    fails(cluster, "get web --db 5", 1, "no key");

    fails(cluster, "register web here --ttl 1h -- /no/such/program", 127, "cannot run `/no/such/program`");
    fails(cluster, "get web", 1, "no key");
    let output = command(cluster, &format!("register {} here -- echo ran", "k".repeat(100_000))).output();
    assert_eq!(checked(&output.unwrap(), 3).0, "");
}

#[test]
fn an_outage_neither_stops_nor_prevents_the_command() {
    let cluster = &cluster();
    let early = register(cluster, "early here --ttl 1s --timeout 1s");
    poll("the key", || command(cluster, "get early").output().unwrap().status.success().then_some(()));
    cluster.signal("n1", "STOP");
    let late = register(cluster, "late here --ttl 1h --timeout 1s");
    for service in [&early, &late] {
        while !service.err.next().contains("still trying") {}
    }
    cluster.signal("n1", "CONT");
    for service in [early, late] {
        while !service.err.next().contains("is registered") {}
        end(service, 7);
    }
}
