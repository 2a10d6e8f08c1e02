//! Tests of `haystackctl lock`. The locked command and its descendants inherit the output pipe, so end of file on that
//! pipe shows that all of them have exited.

use std::io::Write as _;

use haystack_e2e::poll;
use rustix::process::Signal;

use super::*;

/// Starts a child, a grandchild in a process group of its own, and an orphan that ignores SIGTERM.
const STUBBORN: &str = r#"
    trap 'echo terminated' TERM
    timeout 600 sleep 600 &
    ( (trap '' TERM; echo "ready $PPID"; exec sleep 600) & )
    while :; do sleep 600 & wait; done 2>/dev/null"#;

fn lock(cluster: &Cluster, options: &str, script: &str) -> Command {
    let mut command = command(cluster, &format!("lock {options} -- sh -c"));
    command.arg(script);
    command
}

fn type_in(running: &mut Process, input: &str) {
    running.child.stdin.as_mut().unwrap().write_all(input.as_bytes()).unwrap();
}

#[test]
fn lock_serializes_commands_with_rising_tokens_and_forwards_stdin_and_status() {
    let cluster = &cluster();
    let script = "echo $HAYSTACK_FENCING_TOKEN; read status; exit $status";
    let mut first = spawn(&mut lock(cluster, "job --ttl 1h", script));
    let token: u64 = first.out.next().parse().unwrap();
    fails(cluster, "lock job --no-wait -- true", 1, &format!("is held by `pid {} on ", first.child.id()));
    fails(cluster, "lock job --timeout 3s -- true", 1, "still held after 3s");
    fails(cluster, "lock job --no-wait --conflict-exit-code 75 -- true", 75, "is held by");
    fails(cluster, "lock other --conflict-exit-code 75 -- false", 1, "");
    let mut second = spawn(&mut lock(cluster, "job --ttl 1h", script));
    assert!(second.err.next().contains("waiting for the lock `job`"));
    type_in(&mut first, "42\n");
    first.expect_exit(42);
    assert!(second.out.next().parse::<u64>().unwrap() > token);
    type_in(&mut second, "0\n");
    assert_eq!(second.expect_exit(0), (String::new(), String::new()));

    fails(cluster, "lock job --no-wait -- /no/such/program", 127, "cannot run `/no/such/program`");
    fails(cluster, "lock job --no-wait -- /", 126, "cannot run `/`");
    ok(cluster, "put job data");
    fails(cluster, "lock job -- true", 3, "not a lock");
}

#[test]
fn deleting_the_key_of_a_lock_gives_it_no_second_holder() {
    let cluster = &cluster();
    let mut holder = spawn(&mut lock(cluster, "job --ttl 1h", "echo ready; read line"));
    holder.out.next();
    ok(cluster, "delete job");
    fails(cluster, "lock job --no-wait -- true", 1, "a client whose key was deleted");
    type_in(&mut holder, "\n");
    holder.expect_exit(0);
}

#[test]
fn lock_publishes_its_label_in_the_chosen_database() {
    let cluster = &cluster();
    let mut leader =
        spawn(&mut lock(cluster, "leader --label 10.0.0.7:80 --db 5 --ttl 1h", "echo ready; read line"));
    leader.out.next();
    assert_eq!(ok(cluster, "get leader --db 5").split_once(' ').unwrap().0, "10.0.0.7:80");
    fails(cluster, "lock leader --db 5 --no-wait -- true", 1, "the lock `leader` is held by `10.0.0.7:80`;");
    ok(cluster, "lock leader --no-wait -- true");
    type_in(&mut leader, "\n");
    leader.expect_exit(0);
}

#[test]
fn lock_forwards_signals_and_kills_the_children_of_a_terminated_command() {
    let cluster = &cluster();
    let script = "trap 'echo usr1' USR1; sleep 600 & echo ready; wait; wait";
    let holder = spawn(&mut lock(cluster, "job --ttl 1h", script));
    assert_eq!(holder.out.next(), "ready");
    holder.signal(Signal::USR1);
    assert_eq!(holder.out.next(), "usr1");
    holder.signal(Signal::TERM);
    holder.expect_exit(143);
    fails(cluster, "get job", 1, "no key");

    let hangup = lock(cluster, "job", "kill -s HUP $$; echo survived");
    let output = Command::new("nohup").arg(hangup.get_program()).args(hangup.get_args()).output().unwrap();
    assert_eq!(checked(&output, 0).0, "survived\n");
}

#[test]
#[ignore = "tests/run e2e: needs script(1)"]
fn locked_command_can_read_the_terminal_and_receives_ctrl_c_once() {
    let cluster = &cluster();
    // The shell polls for the signal, because one that arrives just before a `read` runs its trap only after that `read`.
    let script = r#"trap "echo got interrupt; seen=1" INT; read a </dev/tty; echo got $a
        until [ "$seen" ]; do sleep 0.1; done; read b; echo got $b"#;
    let locked = lock(cluster, "job --ttl 1h", script);
    let words = [locked.get_program()].into_iter().chain(locked.get_args());
    let line: String = words.map(|word| format!(" '{}'", word.display())).collect();
    let mut terminal = spawn(Command::new("script").args(["-qec", &format!("exec{line}"), "/dev/null"]));
    for (input, expected) in [("one\n", "got one"), ("\x03", "got interrupt"), ("two\n", "got two")] {
        type_in(&mut terminal, input);
        let answer =
            std::iter::repeat_with(|| terminal.out.next()).find(|line| line.contains("got")).unwrap();
        assert!(answer.trim_end().ends_with(expected), "{answer}");
    }
    terminal.expect_exit(0);
}

#[test]
fn lock_is_renewed_and_losing_it_stops_the_command_and_its_descendants() {
    let cluster = &cluster();
    let holder = spawn(&mut lock(cluster, "job --ttl 6s", STUBBORN));
    holder.out.next();
    let mut before = f64::MAX;
    poll("a renewal", || {
        let now = ttl(cluster, "job");
        (std::mem::replace(&mut before, now) < now).then_some(())
    });
    ok(cluster, "delete job");
    let (out, said) = holder.expect_exit(4);
    assert!(out == "terminated\n" && said.contains("the lock `job` was lost"), "{out}{said}");

    let holder = spawn(&mut lock(cluster, "job --ttl 6s", STUBBORN));
    holder.out.next();
    cluster.signal("n1", "STOP");
    assert_eq!(holder.expect_exit(4).0, "terminated\n");
}

#[test]
fn command_of_a_suspended_lock_holder_is_killed_before_the_next_holder_runs() {
    let cluster = &cluster();
    let holder = spawn(&mut lock(cluster, "job --ttl 9s", "echo $$; exec sleep 600"));
    let process = holder.out.next();
    holder.signal(Signal::STOP);
    checked(&lock(cluster, "job", &format!("! kill -0 {process}")).output().unwrap(), 0);
    holder.signal(Signal::CONT);
    holder.expect_exit(4);
}

#[test]
fn the_command_does_not_outlive_a_killed_haystackctl_or_supervisor() {
    let cluster = &cluster();
    let holder = spawn(&mut lock(cluster, "first --ttl 6s", STUBBORN));
    holder.out.next();
    holder.signal(Signal::KILL);
    assert_eq!(holder.out.rest(), "terminated\n");

    let holder = spawn(&mut lock(cluster, "second --ttl 6s", STUBBORN));
    haystack_e2e::signal(holder.out.next().strip_prefix("ready ").unwrap().parse().unwrap(), "KILL");
    assert!(holder.expect_exit(4).1.contains("the supervising process was killed"));

    let holder = spawn(&mut lock(cluster, "third --ttl 1h", "echo $PPID; exec sleep 600"));
    let supervisor = holder.out.next().parse().unwrap();
    holder.signal(Signal::STOP);
    haystack_e2e::signal(supervisor, "KILL");
    holder.signal(Signal::KILL);
    assert_eq!(holder.out.rest(), "");
}

#[test]
fn lock_and_watch_report_an_outage_once_and_a_failed_release_warns() {
    let cluster = &cluster();
    ok(cluster, "put job holder --ttl 1h");
    let mut holder = spawn(&mut lock(cluster, "other --ttl 1h --timeout 10s", "echo ready; read line"));
    let waiter = spawn(&mut lock(cluster, "job", "echo ran"));
    let watch = spawn(&mut command(cluster, "watch --prefix app/ --timeout 10s"));
    for started in [&holder.out, &waiter.err, &watch.err] {
        started.next();
    }
    cluster.signal("n1", "STOP");
    type_in(&mut holder, "\n");
    let (_, said) = holder.expect_exit(0);
    assert!(said.contains("warning") && !said.contains("session"), "{said}");
    for running in [&waiter, &watch] {
        assert!(running.err.next().contains("lost contact"));
    }
    cluster.signal("n1", "CONT");
    for running in [&waiter, &watch] {
        assert!(running.err.next().contains("is back"));
    }
    ok(cluster, "delete job");
    assert_eq!(waiter.expect_exit(0), ("ran\n".to_owned(), String::new()));
    watch.signal(Signal::TERM);
    assert_eq!(watch.expect_exit(0).1.lines().count(), 1);
}
