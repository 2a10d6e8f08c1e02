//! Subscribers must get exactly the committed messages, whatever happens to the partitions that carry them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use haystack_core::mutation::Mutations;
use haystack_resp::Reply;

use super::progress::succeed;
use super::{GATEWAYS, connect, scenario, separate};
use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::lab::{self, keep_links, split};
use crate::phases::restore_power;
use crate::phases::workloads::await_gateways;
use crate::redis::connection::{command, script};
use crate::redis::replies::{is_unavailable, number};
use crate::scenario::{MILLIS, SECONDS};

/// After the split, the mailboxes of these databases lie in different partitions.
const DATABASES: [u8; 2] = [0, 2];
pub(super) const PUBLISH_COUNT: &str = "return redis.call('publish', KEYS[1], redis.call('incr', KEYS[1]))";

/// For each channel, the numbers that may arrive, in order, each with whether it must.
type Expected = Rc<RefCell<BTreeMap<Bytes, Vec<(i64, bool)>>>>;

pub(crate) fn messages_through_failovers_and_splits(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(seed | 1, 1, mutations);
    scenario.redis.iter_mut().for_each(|gateways| gateways.think = 40 * MILLIS);
    let sim = &mut lab::start(seed, scenario, mutations)?;
    let subscribers = Rc::new(RefCell::new(Vec::new()));
    let expected = Expected::default();
    for gateway in 0..GATEWAYS {
        let subscribers = Rc::clone(&subscribers);
        connect(sim, gateway, |mut io| async move {
            let reply = io.subscribe("*").await?;
            ensure!(matches!(reply, Reply::Array(_)), Progress, "PSUBSCRIBE failed: {reply:?}");
            subscribers.borrow_mut().push(io);
            Ok(())
        });
    }
    await_gateways(sim, "subscriptions")?;
    (0..GATEWAYS).for_each(|gateway| start_publishers(sim, gateway, &expected));

    sim.pass(500 * MILLIS)?;
    sim.cut_power(&[sim.world.leading_host()]);
    sim.pass(2 * SECONDS)?;
    restore_power(sim)?;
    let leader = sim.world.leading_host();
    keep_links(sim, |from, to| from != leader && to != leader);
    sim.pass(3 * SECONDS)?;
    sim.heal(|_| true);
    sim.pass(3 * SECONDS)?;
    split(sim)?;
    sim.pass(500 * MILLIS)?;
    sim.black_out();
    sim.pass(3 * SECONDS)?;
    sim.heal(|_| false);
    sim.world.stop_clients();
    await_gateways(sim, "publishers")?;

    for database in DATABASES {
        let expected = Rc::clone(&expected);
        connect(sim, 0, move |mut io| async move {
            let key = format!("count{database}");
            let count = number(
                &io.ask(vec![command(&format!("SELECT {database}")), command(&format!("GET {key}"))]).await?,
            )?;
            ensure!(count > 100, Live, "only {count} scripts ran");
            expected.borrow_mut().insert(key.into(), (1..=count).map(|number| (number, true)).collect());
            Ok(())
        });
    }
    await_gateways(sim, "reads")?;
    sim.pass(5 * SECONDS)?;
    subscribers.take().iter().try_for_each(|io| check_messages(&io.take_messages(), &expected))
}

/// A script that another daemon runs has published a message. It must arrive before its subscription ends.
pub(crate) fn an_unsubscription_behind_a_forwarded_message(seed: u64, mutations: Mutations) -> Check {
    let sim = &mut lab::start(seed, scenario(seed, 1, mutations), mutations)?;
    separate(sim, 20 * MILLIS);
    let origin = sim.world.leading_host() + 1;
    // Further messages keep the origin's polls on their way, so that a report can overtake a message.
    connect(sim, origin + 1, |mut io| async move {
        while io.think().await {
            succeed(&mut io, vec![command("PUBLISH noise 1")]).await?;
        }
        Ok(())
    });
    for round in 1..=8 {
        let steps = Rc::new(Cell::new(0));
        let of_subscriber = Rc::clone(&steps);
        let of_publisher = Rc::clone(&steps);
        connect(sim, origin, move |mut io| async move {
            io.subscribe("count").await?;
            of_subscriber.set(1);
            while of_subscriber.get() < 2 {
                io.sleep(MILLIS).await;
            }
            io.ask(vec![command("PUNSUBSCRIBE count")]).await?;
            ensure!(
                io.take_messages().len() == 1,
                Watch,
                "message {round} did not arrive before PUNSUBSCRIBE ended"
            );
            of_subscriber.set(3);
            Ok(())
        });
        sim.await_state("the subscription is confirmed", |_| steps.get() == 1)?;
        sim.pass(300 * MILLIS + round * 3 * MILLIS)?;
        connect(sim, origin, move |mut io| async move {
            let receivers = number(&io.ask(vec![script("EVAL", PUBLISH_COUNT, "1 count")]).await?)?;
            ensure!(receivers == 1, Messages, "the script counted {receivers} receivers instead of 1");
            of_publisher.set(2);
            Ok(())
        });
        sim.await_state("the subscription ends", |_| steps.get() == 3)?;
    }
    Ok(())
}

/// Starts one publisher with a channel of its own, and for each database a script that contends for a counter.
fn start_publishers(sim: &mut Cluster, gateway: usize, expected: &Expected) {
    let expected = Rc::clone(expected);
    let channel = format!("own{gateway}");
    connect(sim, gateway, |mut io| async move {
        let mut sent = 0;
        while io.think().await {
            sent += 1;
            let is_required = match io.ask(vec![command(&format!("PUBLISH {channel} {sent}"))]).await? {
                reply if is_unavailable(&reply) => continue,
                Reply::Error(text) if text.starts_with("UNCERTAIN") => false,
                reply => number(&reply).map(|_| true)?,
            };
            expected.borrow_mut().entry(channel.clone().into()).or_default().push((sent, is_required));
        }
        Ok(())
    });
    for database in DATABASES {
        connect(sim, gateway, move |mut io| async move {
            io.ask(vec![command(&format!("SELECT {database}"))]).await?;
            while io.think().await {
                io.ask(vec![script("EVAL", PUBLISH_COUNT, &format!("1 count{database}"))]).await?;
            }
            Ok(())
        });
    }
}

fn check_messages(messages: &[(Bytes, Bytes)], expected: &Expected) -> Check {
    for (channel, numbers) in &*expected.borrow() {
        let mut received =
            messages.iter().filter(|(name, _)| name == channel).map(|(_, payload)| payload).peekable();
        for (number, is_required) in numbers {
            let has_arrived = received.next_if(|payload| **payload == number.to_string()).is_some();
            ensure!(
                has_arrived || !is_required,
                Watch,
                "{channel:?} has {:?} instead of {number}",
                received.peek()
            );
        }
        ensure!(received.peek().is_none(), Watch, "{channel:?} has the extra message {:?}", received.peek());
    }
    Ok(())
}
