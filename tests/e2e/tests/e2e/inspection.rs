//! The inspection commands: all daemons report the same state, and `events --follow` fails over.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdout, Stdio};

use haystack_e2e::{Cluster, Dev, ctl_command, json, poll, signal, text};
use serde_json::Value;

/// The JSON output of a command that is sent to one daemon.
fn seen(dev: &Dev, daemon: &str, args: &[&str]) -> Value {
    json(&dev.ctl_at(daemon, &[&["--json"], args].concat()))
}

fn strings<'a>(rows: &'a Value, field: &str) -> BTreeSet<&'a str> {
    rows.as_array().unwrap().iter().map(|row| row[field].as_str().unwrap_or("-")).collect()
}

#[test]
#[ignore = "tests/run e2e"]
fn all_daemons_report_the_same_members_coordinator_and_key_location() {
    let dev = Dev::start(&["--nodes", "5", "--partitions=8"]);
    let names: BTreeSet<&str> = dev.daemons.keys().map(String::as_str).collect();
    // Leaders may change at any time, so wait for a round of questions in which none does.
    poll("all daemons to agree", || {
        let views = names.iter().map(|daemon| {
            let coordinator = seen(&dev, daemon, &["coordinator"])["coordinator"].take();
            let place = seen(&dev, daemon, &["where", "greeting"]);
            let view = [&coordinator["id"], &place["group"], &place["leader"]["id"]].map(Value::clone);
            (coordinator["answers"] == true && !view.contains(&Value::Null)).then_some(view)
        });
        let views: Vec<_> = views.collect::<Option<_>>()?;
        views.iter().all(|view| *view == views[0]).then_some(())
    });
    for daemon in &names {
        let members = poll("gossip to reach the daemon", || {
            let members = seen(&dev, daemon, &["members"]);
            (strings(&members["members"], "member") == BTreeSet::from(["alive"])).then_some(members)
        });
        assert_eq!(
            (strings(&members["members"], "name"), &members["seen_by"]),
            (names.clone(), &(*daemon).into())
        );
        let status = poll("a healthy status", || {
            Some(seen(&dev, daemon, &["status"]))
                .filter(|status| status["health"] == "ok" && status["ready"] == true)
        });
        assert_eq!((&status["seen_by"], status["answers"].as_array().unwrap().len()), (&(*daemon).into(), 1));
    }
    let all = seen(&dev, "n1", &["partitions"]);
    let of = seen(&dev, "n1", &["partitions", "--of", "n2"]);
    let has_n2 = |group: &&Value| group["replicas"].as_array().unwrap().contains(&"n2".into());
    let numbers =
        |groups: Vec<&Value>| groups.iter().map(|group| group["group"].as_u64()).collect::<Vec<_>>();
    let expected = all["groups"].as_array().unwrap().iter().filter(has_n2).collect();
    assert_eq!(numbers(of["groups"].as_array().unwrap().iter().collect()), numbers(expected));
    let output = dev.ctl(&["partitions", "--of", "n99"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output.stderr).contains("The nodes are n1 ("), "{}", text(&output.stderr));
    assert_eq!(dev.stop(), Some(0));
}

/// Starts `events --follow`, which begins with the first daemon in `connect`.
fn follow(connect: &str) -> (Child, BufReader<ChildStdout>) {
    let mut command = ctl_command(connect, &["events", "--follow", "--json"]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap());
    (child, lines)
}

fn next(lines: &mut BufReader<ChildStdout>) -> Value {
    let mut line = String::new();
    assert!(lines.read_line(&mut line).unwrap() > 0, "the events ended");
    serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"))
}

#[test]
fn events_follow_fails_over_to_another_daemon_and_exits_on_sigint() {
    // `haystackd dev` is unsuitable here because it restarts killed daemons.
    let mut cluster = Cluster::found(3, &["--partitions=8"]);
    let (child, mut lines) = follow(&cluster.address("n2"));
    let mut number = 0;
    let mut seen: BTreeSet<String> = BTreeSet::new();
    while !["alive", "decided", "map", "leader", "coordinator"].iter().all(|event| seen.contains(*event)) {
        let event = next(&mut lines);
        number += 1;
        assert_eq!((&event["number"], &event["seen_by"]), (&number.into(), &"n2".into()), "{event}");
        seen.insert(event["event"].as_str().unwrap().to_owned());
    }
    cluster.kill("n2");
    loop {
        let event = next(&mut lines);
        if event["event"] == "dead" && event["seen_by"] != "n2" {
            assert_eq!(event["node"]["name"], "n2", "{event}");
            break;
        }
    }
    signal(child.id(), "INT");
    let output = child.wait_with_output().unwrap();
    let said = text(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{said}");
    assert!(
        said.contains("n2 stopped responding") && said.contains("continuing with events seen by n"),
        "{said}"
    );
}

#[test]
fn events_follow_exits_when_its_output_is_closed() {
    let dev = Dev::start(&["--nodes", "1"]);
    let (mut child, mut lines) = follow(&dev.connect());
    next(&mut lines);
    drop(lines);
    assert_eq!(child.wait().unwrap().code(), Some(0));
    assert_eq!(dev.stop(), Some(0));
}
