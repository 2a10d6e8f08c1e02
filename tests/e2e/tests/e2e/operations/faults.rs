//! Counters, transactions, locks and watches keep their guarantees while daemons and clients are killed.

use std::net::UdpSocket;
use std::time::Duration;

use haystack_client::core::data::Request;
use haystack_client::core::{Client, Config};
use haystack_client::{BlockingClient, Op};
use haystack_e2e::operations::{Workload, spread_keys};
use haystack_e2e::{Cluster, is_whole};
use haystack_wire::Instant;
use haystack_wire::message::data::{self, Action, Transaction};
use haystack_wire::rng::Rng;

use super::TIMEOUT;

const FLAGS: &[&str] = &["--partitions", "4"];

/// Runs and checks the workload while each daemon is killed in turn and two partitions are split. `more` injects
/// further faults before the final check.
fn survive(mut cluster: Cluster, more: impl FnOnce(&mut Cluster, &Workload)) {
    let workload = Workload::start(&cluster.client(), Duration::from_millis(10));
    for (name, partition) in [("n1", Some("1")), ("n2", Some("4")), ("n3", None)] {
        workload.until_progress();
        cluster.kill(name);
        workload.until_progress();
        cluster.start_all();
        cluster.order(&["rolling-check", "--wait", "--timeout", "60"]);
        if let Some(partition) = partition {
            cluster.order(&["split", partition, "--wait", "--timeout", "60"]);
            cluster.poll_json(&["status"], is_whole);
        }
    }
    more(&mut cluster, &workload);
    workload.until_progress();
    println!("{:#?}", workload.finish(&cluster));
}

#[test]
#[ignore = "tests/run e2e"]
fn guarantees_hold_while_daemons_are_killed_in_memory_mode() {
    survive(Cluster::found(3, &[FLAGS, &["--durable=false"]].concat()), |_, _| {});
}

#[test]
#[ignore = "tests/run e2e"]
fn guarantees_hold_while_daemons_are_killed_in_durable_mode() {
    survive(Cluster::durable(3, FLAGS), |cluster, workload| {
        for _ in 0..2 {
            workload.until_progress();
            cluster.kill_all();
            cluster.start_all();
        }
    });
}

/// Increments these keys in one transaction, but abandons it after sending `datagrams` datagrams, like a crashed
/// client. Returns whether the transaction completed before that.
#[expect(clippy::disallowed_methods, reason = "a test of real daemons runs in real time")]
fn die_after(cluster: &Cluster, keys: &[String], datagrams: u64) -> bool {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
    let start = std::time::Instant::now();
    let now = || Instant::ZERO + start.elapsed();
    let config = Config::new(vec![cluster.address("n1").parse().unwrap()]);
    let mut client = Client::new(config, now(), Rng::from_u64(datagrams)).unwrap();
    let then = keys.iter().map(|key| data::Op { key: key.clone().into(), action: Action::Increment(1) });
    let transaction = Transaction { then: then.collect(), ..Transaction::default() };
    client.submit(now(), Request::from(transaction), now() + TIMEOUT).unwrap();
    let mut inbound = vec![0; 65_536];
    let mut outbound = Vec::new();
    let mut sent = 0;
    loop {
        while let Some(transmit) = client.poll_transmit(now(), &mut outbound) {
            socket.send_to(&outbound, transmit.to).unwrap();
            sent += 1;
            if sent == datagrams {
                return false;
            }
        }
        if let Some(completion) = client.poll_completion() {
            return completion.outcome.map(|_| true).unwrap();
        }
        if let Ok((len, from)) = socket.recv_from(&mut inbound) {
            client.handle_datagram(now(), from, &mut inbound[..len]);
        }
        client.handle_timeout(now());
    }
}

#[test]
fn a_client_that_dies_at_any_step_of_a_transaction_leaves_no_key_locked() {
    let cluster = Cluster::found(1, &["--partitions=4", "--durable=false"]);
    let client = BlockingClient::connect(cluster.client().timeout(TIMEOUT)).unwrap();
    let mut rounds = Vec::new();
    for datagrams in 1.. {
        let keys = spread_keys(&format!("{datagrams}/"), 4);
        let is_answered = die_after(&cluster, &keys, datagrams);
        let was_locked = client.with_timeout(Duration::from_millis(100)).get(&keys[0]).is_err();
        rounds.push((keys, was_locked));
        if is_answered {
            break;
        }
    }
    // Counts the transactions that left keys locked, by final outcome: `[aborted, committed]`.
    let mut recovered = [0, 0];
    for (keys, was_locked) in &rounds {
        let results = client.txn(keys.iter().map(|key| Op::incr(key, 1)).collect()).unwrap().results;
        assert!(results.iter().all(|result| *result == results[0]), "applied in part: {results:?}");
        let is_committed = client.incr(&keys[0], 0).unwrap() == 2;
        recovered[usize::from(is_committed)] += u32::from(*was_locked);
    }
    println!("{} clients; of those that left locks, {recovered:?} aborted and committed", rounds.len());
    assert!(recovered[0] > 0, "no client died while it held locks");
}
