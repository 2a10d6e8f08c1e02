//! Runs the admin commands of `haystackctl` against a scripted daemon.

mod cluster;
mod drain;
mod found;
mod join;
mod links;
mod recover;
mod users;

use std::io::{BufRead as _, BufReader, Read as _};
use std::net::UdpSocket;
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex};

use cluster::Cluster;
use haystack_fake::{Daemon, Script};
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::level::Level;
use haystack_wire::message::directory::{NodeState, Standing};
use haystack_wire::message::plan::{Order, PlanId, Settings};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::fixtures::node;

fn start<S: Script>(node: NodeId, script: Arc<Mutex<S>>) -> Daemon<S> {
    Daemon::start(UdpSocket::bind("127.0.0.1:0").unwrap(), haystack_fake::config(node), script)
}

fn cluster() -> Daemon<Cluster> {
    start(node(1), Arc::new(Mutex::new(Cluster::new())))
}

fn command<S>(daemon: &Daemon<S>, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_haystackctl"));
    command.args(["--connect", &daemon.addr.to_string()]).args(line.split(' ')).stdin(Stdio::null());
    command
}

/// Runs a command line, and returns its exit status, standard output and standard error.
fn ctl<S>(daemon: &Daemon<S>, line: &str) -> (i32, String, String) {
    let Output { status, stdout, stderr } = command(daemon, line).output().unwrap();
    (status.code().unwrap(), String::from_utf8(stdout).unwrap(), String::from_utf8(stderr).unwrap())
}

/// Runs a command line with `--json`, and parses its output.
fn json(daemon: &Daemon<Cluster>, line: &str) -> (i32, Value) {
    let (status, out, said) = ctl(daemon, &format!("{line} --json"));
    (status, serde_json::from_str(&out).unwrap_or_else(|error| panic!("{line}: {error}: {out}{said}")))
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Each admin command line, with the request that it must send.
fn orders() -> Vec<(&'static str, Order)> {
    let old = node(3);
    let group = GroupId(2);
    vec![
        ("drain n3", Order::Drain { node: old }),
        ("keep 127.0.0.3", Order::Keep { node: old }),
        ("remove 0303", Order::Remove { node: old, accept_data_loss: false }),
        ("remove n3 --accept-data-loss", Order::Remove { node: old, accept_data_loss: true }),
        ("replace n3 n4", Order::Replace { old, new: node(4) }),
        ("rebalance", Order::Rebalance),
        ("set replicas 4", Order::Degree { degree: 4 }),
        ("split 2", Order::Split { group }),
        ("transfer-leader 2 n3", Order::Lead { group, node: old }),
        ("transfer-leader directory n3", Order::Lead { group: GroupId::DIRECTORY, node: old }),
        ("abort 7", Order::Abort { plan: PlanId(7) }),
        ("config set pause_repairs yes", Order::Set(Settings { pause_repairs: true, ..Settings::default() })),
    ]
}

#[test]
fn every_admin_command_sends_its_request_and_prints_the_reply() {
    for (line, order) in orders() {
        let daemon = cluster();
        let (status, out, said) = ctl(&daemon, line);
        let what = if line.starts_with("config") {
            "pause_repairs is yes: the settings are in effect"
        } else {
            "it is taken"
        };
        let expected = format!("haystackctl: {what}\n");
        let (warnings, said): (Vec<_>, Vec<_>) =
            said.split_inclusive('\n').partition(|it| it.contains("no longer connect to 127.0.0.3"));
        assert_eq!((status, &*out, said.concat()), (0, "", expected), "{line}");
        let leaves = ["drain", "remove", "replace"].iter().any(|verb| line.starts_with(verb));
        assert_eq!(warnings.len(), usize::from(leaves), "{line}");
        assert_eq!(daemon.script(|cluster| cluster.orders.clone()), [order], "{line}");
    }
}

#[test]
fn a_refused_admin_request_exits_with_3_and_prints_the_reason() {
    let daemon = cluster();
    daemon.script(|cluster| cluster.refuses = Some("no other node has room".to_owned()));
    for (line, _) in orders() {
        let (status, out, said) = ctl(&daemon, line);
        let why = "haystackctl: refused: no other node has room\n";
        assert_eq!((status, &*out, &*said), (3, "", why), "{line}");
    }
    let (status, shape) = json(&daemon, "drain n3 --plan");
    assert_eq!(status, 3);
    assert_eq!(
        shape,
        json!({ "error": { "kind": "refused", "message": "refused: no other node has room" } })
    );
}

#[test]
fn a_request_that_is_already_in_effect_succeeds() {
    let daemon = cluster();
    assert_eq!(ctl(&daemon, "drain n3").0, 0);
    daemon.script(|cluster| cluster.refuses = Some("the requested state is already in effect".to_owned()));
    for line in ["drain n3", "keep n2", "set replicas 3"] {
        let told = "haystackctl: the requested state is already in effect\n".to_owned();
        assert_eq!(ctl(&daemon, line), (0, String::new(), told), "{line}");
    }
    assert_eq!(ctl(&daemon, "config set pause_repairs no").0, 0);

    // The status shows each of these as in effect, but a change that has timed out may be about to undo it.
    daemon.script(|cluster| cluster.refuses = Some("too many admin requests are in progress".to_owned()));
    for line in ["drain n3", "keep n2", "set replicas 3", "config set pause_repairs no"] {
        assert_eq!(ctl(&daemon, line).0, 3, "{line}");
    }
}

#[test]
fn without_a_coordinator_no_request_counts_as_already_in_effect() {
    let daemon = cluster();
    daemon.script(|cluster| {
        cluster.status.coordinator = None;
        cluster.status.groups[0].leader = None;
        for replica in &mut cluster.status.groups[0].replicas {
            replica.report = None;
        }
        cluster.refuses = Some("there is no coordinator".to_owned());
    });
    for line in ["keep n2", "set replicas 3"] {
        let said = "haystackctl: refused: there is no coordinator\n".to_owned();
        assert_eq!(ctl(&daemon, line), (3, String::new(), said), "{line}");
    }
}

#[test]
fn an_admin_request_of_unknown_outcome_exits_with_4() {
    let daemon = cluster();
    daemon.script(|cluster| cluster.is_unsure = true);
    for (line, _) in orders() {
        let (status, out, said) = ctl(&daemon, line);
        assert_eq!((status, &*out, &*said), (4, "", "haystackctl: look at the plans\n"), "{line}");
    }
}

#[test]
fn an_unanswered_change_exits_as_unknown_and_an_unanswered_query_as_unreachable() {
    let daemon = cluster();
    daemon.script(|cluster| cluster.is_headless = true);
    let (status, shape) = json(&daemon, "drain n3 --timeout 1");
    assert_eq!((status, &shape["error"]["kind"]), (4, &"unknown".into()), "{shape}");
    assert!(shape["error"]["message"].as_str().unwrap().contains("haystackctl plans"), "{shape}");
    for line in ["drain n3 --plan", "plans", "config get", "config set pause_repairs yes"] {
        let (status, shape) = json(&daemon, &format!("{line} --timeout 1"));
        assert_eq!((status, &shape["error"]["kind"]), (5, &"unreachable".into()), "{line}: {shape}");
    }
}

#[test]
fn an_unknown_argument_is_rejected_with_the_valid_choices() {
    let daemon = cluster();
    for (line, told) in [
        ("drain n5", "The nodes are n1 (127.0.0.1:7400), n2"),
        ("keep 12", "The nodes are n1"),
        ("replace n3 n3", "cannot replace itself"),
        ("replace n3 x", "unknown node `x`"),
        ("transfer-leader 7 n1", "the cluster has partitions 1, 2"),
        ("split 7", "unknown partition 7"),
        ("config get pause", "The settings are min_replicas_for_writes"),
        ("config set pause_repair yes", "Did you mean `pause_repairs`?"),
    ] {
        let (status, out, said) = ctl(&daemon, line);
        assert_eq!((status, &*out), (2, ""), "{line}: {said}");
        assert!(said.contains(told), "{line}: {said}");
    }
    assert!(daemon.script(|cluster| cluster.orders.is_empty()));
}

#[test]
fn the_plan_flag_shows_what_would_move_and_changes_nothing() {
    let daemon = cluster();
    let (status, out, _) = ctl(&daemon, "drain n3 --plan");
    let lines: Vec<_> = out.lines().map(words).collect();
    assert_eq!(status, 0);
    assert_eq!(lines[0], ["partition", "from", "to", "why", "bytes"], "{out}");
    assert_eq!(lines[1], ["1", "n3", "n4", "drain", "400", "MiB"], "{out}");
    assert_eq!(lines.len(), 3, "{out}");
    for line in ["remove n3", "replace n3 n4", "rebalance", "set replicas 4", "split 1"] {
        let (status, shape) = json(&daemon, &format!("{line} --plan"));
        assert_eq!((status, &shape["held_up"]), (0, &Value::Null), "{line}");
        assert_eq!(shape["plans"][0]["group"], 1, "{line}: {shape}");
    }
    assert_eq!(ctl(&daemon, "set replicas 3 --plan").1, "no replica would be moved\n");
    assert!(daemon.script(|cluster| cluster.orders.is_empty()));
}

#[test]
fn a_wait_ends_when_the_request_has_taken_effect() {
    for (line, reached) in [
        ("drain n3 --wait", "n3 has no replicas left"),
        ("remove n3 --wait", "n3 has no replicas left"),
        ("replace n3 n4 --wait", "n3 has no replicas left"),
        ("set replicas 4 --wait", "every partition has 4 replicas"),
        ("split 2 --wait", "partition 2 is split"),
        ("rebalance --wait", "nothing is left to move, but n4 holds no partition"),
    ] {
        let daemon = cluster();
        if line.starts_with("remove") || line.starts_with("drain") || line.starts_with("replace") {
            daemon.script(|cluster| cluster.status.groups.remove(0));
        }
        let (status, out, said) = ctl(&daemon, line);
        assert_eq!((status, &*out), (0, ""), "{line}: {said}");
        assert!(said.contains("haystackctl: waiting: "), "{line}: {said}");
        assert!(said.lines().last().unwrap().contains(reached), "{line}: {said}");
        assert!(daemon.script(|cluster| cluster.plans.plans.is_empty()), "{line}");
    }
}

#[test]
fn a_rebalance_is_called_balanced_if_every_node_holds_a_partition() {
    let daemon = cluster();
    daemon.script(|cluster| cluster.status.groups[2].replicas[2].node = node(4));
    let (status, _, said) = ctl(&daemon, "rebalance --wait");
    assert!(status == 0 && said.contains("replicas and leaders are balanced (waited"), "{said}");
}

#[test]
fn a_wait_does_not_succeed_if_a_plan_of_an_earlier_request_undoes_its_goal() {
    for is_hasty in [false, true] {
        let daemon = cluster();
        assert_eq!(ctl(&daemon, "set replicas 1").0, 0);
        // The factor is 3 again, but the plans that shrink the partitions are still open.
        daemon.script(|cluster| {
            cluster.status.degree = 3;
            cluster.refuses = Some("the requested state is already in effect".to_owned());
            cluster.is_hasty = is_hasty;
        });
        let (status, _, said) = ctl(&daemon, "set replicas 3 --wait --timeout 3");
        assert!(status == 1 && said.contains("timed out: "), "{is_hasty}: {said}");
    }
}

#[test]
fn a_timed_out_or_interrupted_wait_can_be_resumed() {
    let daemon = cluster();
    daemon.script(|cluster| {
        cluster.status.groups.remove(0);
        cluster.plans.held_up = "n4 is full".to_owned();
    });
    let (status, shape) = json(&daemon, "set replicas 4 --wait --timeout 2");
    assert_eq!((status, &shape["complete"], &shape["message"]), (1, &false.into(), &"it is taken".into()));
    assert_eq!(shape["missing"][1], "n4 is full", "{shape}");

    let mut child = command(&daemon, "plans --wait").stderr(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(child.stderr.take().unwrap());
    let mut first = String::new();
    said.read_line(&mut first).unwrap();
    assert!(first.starts_with("haystackctl: waiting: "), "{first}");
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let mut rest = String::new();
    said.read_to_string(&mut rest).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(1), "{rest}");
    assert!(
        rest.contains("interrupted: ") && rest.contains("`haystackctl plans --wait` to keep waiting"),
        "{rest}"
    );

    daemon.script(|cluster| cluster.plans.held_up.clear());
    let (status, shape) = json(&daemon, "plans --wait");
    assert_eq!((status, shape), (0, json!({ "complete": true, "missing": [] })));
}

#[test]
fn a_wait_continues_with_another_daemon_when_the_first_stops() {
    let script = Arc::new(Mutex::new(Cluster::new()));
    let first = start(node(1), Arc::clone(&script));
    let second = start(node(2), script);
    second.script(|cluster| {
        cluster.status.groups.remove(0);
        cluster.plans.held_up = "wait".to_owned();
    });
    let mut child = Command::new(env!("CARGO_BIN_EXE_haystackctl"))
        .args(["--connect", &format!("{},{}", first.addr, second.addr), "plans", "--wait"])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut said = BufReader::new(child.stderr.take().unwrap());
    let mut line = String::new();
    said.read_line(&mut line).unwrap();
    drop(first);
    second.script(|cluster| cluster.plans.held_up.clear());
    let mut rest = String::new();
    said.read_to_string(&mut rest).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(0), "{line}{rest}");
}

#[test]
fn the_coordinator_is_reached_even_if_a_standby_is_listed_first() {
    let member = start(node(2), Arc::new(Mutex::new(Cluster::new())));
    let standby = start(node(1), Arc::new(Mutex::new(Cluster::new())));
    standby.script(|cluster| {
        cluster.status.standing = Standing::Standby;
        cluster.status.groups.clear();
        cluster.refuses = Some("the cluster has no partition map yet".to_owned());
    });
    for (line, order) in orders() {
        let connect = format!("{},{}", standby.addr, member.addr);
        let mut command = Command::new(env!("CARGO_BIN_EXE_haystackctl"));
        let Output { status, stderr, .. } =
            command.args(["--connect", &connect]).args(line.split(' ')).output().unwrap();
        assert_eq!(status.code(), Some(0), "{line}: {}", String::from_utf8_lossy(&stderr));
        assert_eq!(member.script(|cluster| cluster.orders.pop()), Some(order), "{line}");
        member.script(|cluster| *cluster = Cluster::new());
    }
}

#[test]
fn the_wait_for_a_drain_ends_when_the_drain_is_cancelled() {
    let daemon = cluster();
    daemon.script(|cluster| cluster.plans.held_up = "wait".to_owned());
    let mut child = command(&daemon, "drain n3 --wait").stderr(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(child.stderr.take().unwrap());
    let mut line = String::new();
    while !line.contains("waiting") {
        line.clear();
        assert!(said.read_line(&mut line).unwrap() > 0);
    }
    assert_eq!(ctl(&daemon, "keep n3").0, 0);
    let mut rest = String::new();
    said.read_to_string(&mut rest).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(1), "{rest}");
    assert!(rest.contains("the drain of n3 was cancelled"), "{rest}");
}

#[test]
fn rolling_check_fails_while_a_node_is_joining_or_partitions_are_under_replicated() {
    let daemon = cluster();
    let passed = "all replicas are in place, so one daemon at a time can be restarted without losing data\n";
    assert_eq!(ctl(&daemon, "rolling-check"), (0, passed.to_owned(), String::new()));
    assert_eq!(json(&daemon, "rolling-check"), (0, json!({ "ready": true, "missing": [] })));
    daemon.script(|cluster| cluster.set_state(4, NodeState::Joining));
    let (status, shape) = json(&daemon, "rolling-check");
    let missing = json!({ "ready": false, "missing": ["n4 (127.0.0.4:7400) is joining"] });
    assert_eq!((status, shape), (1, missing));
    let (status, _, said) = ctl(&daemon, "rolling-check --wait --timeout 2");
    assert_eq!(status, 1);
    assert!(said.contains("timed out: n4 (127.0.0.4:7400) is joining"), "{said}");
    daemon.script(|cluster| cluster.set_state(4, NodeState::Up));
    ctl(&daemon, "set replicas 4");
    let (status, out, _) = ctl(&daemon, "rolling-check");
    assert_eq!(status, 1);
    assert!(out.starts_with("do not restart a daemon yet:\n- partitions 1, 2: under-replicated"), "{out}");
    assert!(out.contains("\n- 2 plans open"), "{out}");
    assert_eq!(ctl(&daemon, "rolling-check --wait").0, 0);
}

#[test]
fn config_set_changes_one_setting_and_config_get_shows_it() {
    let daemon = cluster();
    assert_eq!(ctl(&daemon, "config set repair_after 2min").0, 0);
    assert_eq!(ctl(&daemon, "config set snapshot_rate 10MiB").0, 0);
    assert_eq!(ctl(&daemon, "config get repair_after").1, "2min\n");
    let (status, out, _) = ctl(&daemon, "config get");
    let all = "min_replicas_for_writes = 1\nrepair_after = 2min\nmax_concurrent_repairs = 8\nsnapshot_rate = \
               10MiB/s\npause_repairs = no\n";
    assert!(status == 0 && out.starts_with(all), "{out}");
    let (status, shape) = json(&daemon, "config get");
    assert_eq!(
        (status, &shape["repair_after_ms"], &shape["snapshot_rate"]),
        (0, &120_000.into(), &10_485_760.into())
    );
}

#[test]
fn status_and_partitions_show_the_open_plans() {
    let daemon = cluster();
    assert_eq!(
        json(&daemon, "status").1["plans"],
        json!({ "open": 0, "copied": 0, "bytes": 0, "held_up": null })
    );
    ctl(&daemon, "drain n3");
    let (status, out, _) = ctl(&daemon, "status");
    assert_eq!(status, 0, "{out}");
    assert!(out.contains("\nn3 (127.0.0.3:7400) is being drained: 3 replicas left\n"), "{out}");
    assert!(out.contains("\n2 plans open, 0 of 800 MiB copied\n"), "{out}");
    let (_, out, _) = ctl(&daemon, "partitions");
    assert!(words(out.lines().nth(2).unwrap()).ends_with(&["n3", "to", "n4", "(drain)"]), "{out}");
    let (status, shape) = json(&daemon, "plans");
    let id = |number: u8| format!("{number:02x}").repeat(16);
    let replicas = [1, 2, 4].map(|number| json!({ "id": id(number), "name": format!("n{number}") }));
    let plan = json!({
        "plan": 1, "group": 1, "purpose": "drain", "copied": 419_430_400, "bytes": 419_430_400, "age_ms": 100,
        "from": [{ "id": id(3), "name": "n3" }], "to": [{ "id": id(4), "name": "n4" }],
        "replicas": replicas,
        "split": null
    });
    assert_eq!((status, &shape["plans"][0]), (0, &plan));
    let (_, shape) = json(&daemon, "partitions");
    assert_eq!((&shape["groups"][0]["plan"], &shape["groups"][2]["plan"]), (&Value::Null, &2.into()));
}

/// Runs `upgrade finalize` at the oldest feature level, with nodes that support these levels.
fn finalize_with(supported: [Level; 4]) -> (i32, String) {
    let daemon = cluster();
    daemon.script(|cluster| cluster.supported = supported);
    let (status, _, said) = ctl(&daemon, "upgrade finalize --timeout 2");
    (status, said)
}

/// Exit status 3 proves that `haystackctl` refused by itself. The scripted daemon drops maintenance requests, so sending
/// one would end with status 4.
#[test]
fn upgrade_finalize_is_refused_and_names_the_nodes_on_an_older_release() {
    let next = Level::new(Level::OLDEST.number() + 1);
    let (status, said) = finalize_with([next, Level::OLDEST, next, Level::OLDEST]);
    assert!(status == 3 && said.contains("is not supported by n2, n4:"), "{status}: {said}");
}

#[test]
fn below_the_oldest_level_nodes_can_be_operated_and_other_commands_advise_to_finalize() {
    let daemon = cluster();
    daemon.script(|cluster| {
        cluster.supported = [Level::OLDEST; 4];
        cluster
            .status
            .counters
            .push(("cluster.feature_level".to_owned(), Level::OLDEST.previous().number().into()));
    });
    for line in ["status", "members", "rolling-check", "config get", "drain n3"] {
        let (status, _, said) = ctl(&daemon, line);
        assert_eq!(status, 0, "{line}: {said}");
    }
    for line in ["cache add --db 1", "config set backup_every 1d", "user list", "put --db 1 k v", "incr k"] {
        let (status, _, said) = ctl(&daemon, line);
        assert!(status == 3 && said.contains("run `haystackctl upgrade finalize`"), "{line}: {said}");
    }
}
