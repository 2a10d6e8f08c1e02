//! The messages of each database depend only on the partition of its own mailbox.

use std::assert_matches;

use haystack_wire::database::Database;

use super::*;
use crate::phases::restore_power;
use crate::redis::replies::is_unavailable;
use crate::scenario::SECONDS;

/// A durable cluster of three unreplicated partitions, and the host of database 0's mailbox. Database 2 lies elsewhere.
fn start(seed: u64) -> (Cluster, usize) {
    let mut scenario = scenario(1, 3, Mutations::none());
    scenario.shape.degree = 1;
    let sim = lab::start(seed, scenario, Mutations::none()).unwrap();
    let [main, other] = [0, 2].map(|number| {
        let mailbox = Database::new(number).unwrap().key(&"{haystack.pubsub.bbei}".into());
        sim.world.leader_of(sim.world.record.references.group_of(&mailbox).unwrap())
    });
    assert_ne!(main, other);
    (sim, main)
}

fn subscribe(sim: &mut Cluster, gateway: usize, database: u8) -> Connection {
    run(sim, gateway, async move |mut io| {
        io.ask(commands(&format!("SELECT {database}"))).await.unwrap();
        assert_eq!(summary(&io.subscribe("*").await.unwrap()), "'psubscribe' '*' 1");
        io
    })
}

fn payloads(subscriber: &Connection) -> Vec<String> {
    subscriber.take_messages().iter().map(|(_, payload)| payload.escape_ascii().to_string()).collect()
}

fn publish(sim: &mut Cluster, database: u8, payload: &str) {
    let reply = ask(sim, 0, commands(&format!("SELECT {database}; PUBLISH c {payload}")));
    assert_matches!(reply, Reply::Integer(_), "{payload}: {reply:?}");
    sim.pass(SECONDS).unwrap();
}

fn subscribers_per_gateway(sim: &mut Cluster) -> Vec<u64> {
    let mut counts = Vec::new();
    for_each_gateway(sim, |driver| {
        let gauges = driver.threads.gateway(0).stats().gauges();
        counts.extend(gauges.iter().filter(|it| it.name == "subscribers").map(|it| it.count));
        Ok(())
    })
    .unwrap();
    counts
}

#[test]
#[ignore = "tests/run long"]
fn an_unavailable_mailbox_fails_only_its_database_and_delivery_resumes() {
    let (ref mut sim, host) = start(0);
    let early = subscribe(sim, 1, 0);
    publish(sim, 0, "before");
    sim.world.kill(host);
    sim.pass(SECONDS).unwrap();

    // The driver checks that each of these is answered within the timeout. The key `b` is in a healthy partition.
    let failing = [
        commands("PUBLISH c lost"),
        vec![command(&format!("PUBLISH c {}", "x".repeat(10_000))); 20],
        transaction(["INCR b".to_owned(), "PUBLISH c lost".to_owned()]),
        vec![script("EVAL", "redis.call('incr', KEYS[1]) redis.call('publish', 'c', 'lost')", "1 b")],
        commands("PUBSUB NUMPAT"),
        commands("SUBSCRIBE c"),
    ];
    for pipeline in failing.iter().cycle().take(30).cloned() {
        connect(sim, 2, |mut io| async move {
            let reply = io.ask(pipeline).await?;
            assert!(is_unavailable(&reply), "{reply:?}");
            Ok(())
        });
    }
    await_gateways(sim, "the failing commands").unwrap();
    assert_eq!(ask(sim, 2, commands("GET b")), Reply::Nil);
    // This gateway has a session with the partition, so its write may have arrived.
    let doubtful = summary(&ask(sim, 0, commands("PUBLISH c lost")));
    assert!(["TRYAGAIN", "NOTAPPLIED", "UNCERTAIN"].contains(&&*doubtful), "{doubtful}");
    let late = subscribe(sim, 2, 2);
    publish(sim, 2, "during");
    assert_eq!(payloads(&late), ["during"]);

    // The late subscriber's gateway has no position in the returning feed, so it must disconnect the subscriber.
    configure(sim, |gateways| gateways.has_faults = true);
    restore_power(sim).unwrap();
    sim.pass(10 * SECONDS).unwrap();
    configure(sim, |gateways| gateways.has_faults = false);
    assert_eq!(subscribers_per_gateway(sim), [0, 1, 0]);
    let late = subscribe(sim, 2, 0);
    publish(sim, 0, "after");
    assert_eq!(payloads(&early), ["before", "during", "after"]);
    assert_eq!(payloads(&late), ["after"]);
    assert_eq!(summary(&ask(sim, 0, commands("PUBLISH c counted"))), "2");
    for_each_gateway(sim, |driver| driver.close()).unwrap();
}

/// A gateway keeps the messages that arrive while its first subscriber waits for an unavailable mailbox.
#[test]
fn waiting_subscribers_get_exactly_the_messages_that_follow_their_commands() {
    for gateway in [0, 1] {
        let (ref mut sim, host) = start(0);
        configure(sim, |gateways| gateways.has_faults = true);
        publish(sim, 2, "unheard");
        sim.world.kill(host);
        let subscribers = Rc::new(RefCell::new(Vec::new()));
        for (pause, payload) in [(300, "first"), (20, "second")] {
            let subscribers = Rc::clone(&subscribers);
            connect(sim, gateway, |mut io| async move {
                io.ask(commands("SELECT 2")).await?;
                io.subscribe("*").await?;
                subscribers.borrow_mut().push(io);
                Ok(())
            });
            sim.pass(pause * MILLIS).unwrap();
            connect(sim, 0, |mut io| async move {
                io.ask(commands(&format!("SELECT 2; PUBLISH c {payload}"))).await.map(drop)
            });
            sim.pass(150 * MILLIS).unwrap();
        }
        assert!(subscribers.borrow().is_empty(), "both subscribers still wait");
        sim.pass(2 * SECONDS).unwrap();
        let mut received = Vec::from_iter(subscribers.borrow().iter().map(|it| payloads(it).join(" ")));
        received.sort();
        assert_eq!(received, ["first second", "second"], "on gateway {gateway}");
    }
}

/// Scripts in database 2 publish the values of a counter. They share commits with transactions that also use database 0.
#[test]
fn a_shared_txn_keeps_the_messages_of_a_database_in_order() {
    const ROUNDS: usize = 40;
    let mut scenario = scenario(0, 2, Mutations::none());
    // The subscriber's gateway stalls, so no publisher may depend on it.
    scenario.redis.iter_mut().for_each(|gateways| gateways.executors = 0);
    let sim = &mut lab::start(0, scenario, Mutations::none()).unwrap();
    let subscriber = subscribe(sim, 1, 0);
    let count = vec![script("EVAL", "redis.call('publish', 'c', redis.call('incr', KEYS[1]))", "1 count")];
    let divert = commands("MULTI; GET count; SELECT 0; APPEND other x; SELECT 2; EXEC");
    for pipeline in [count.clone(), count.clone(), count, divert] {
        connect(sim, 0, |mut io| async move {
            io.ask(commands("SELECT 2")).await?;
            for _ in 0..ROUNDS {
                io.think().await;
                let reply = io.ask(pipeline.clone()).await?;
                assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
            }
            Ok(())
        });
    }
    // After a stall, the subscriber's gateway reads one mailbox after the other, which reveals any diverted message.
    operations::while_stalled(sim, 2, |sim| await_gateways(sim, "the publishers")).unwrap();
    sim.pass(2 * SECONDS).unwrap();
    assert_eq!(payloads(&subscriber), Vec::from_iter((1..=3 * ROUNDS).map(|count| count.to_string())));
}
