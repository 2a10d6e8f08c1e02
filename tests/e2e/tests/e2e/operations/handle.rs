//! Client handles: sharing between tasks, backpressure, cancellation and closing.

use std::assert_matches;
use std::net::UdpSocket;
use std::time::Duration;

use haystack_client::{
    BlockingClient, Client, ClientError, Error, EventKind, Limits, LockOptions, Options, Resolution, Wait,
};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{HOUR, Node, TIMEOUT, value};

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(future)
}

/// A client that has at most two calls in flight.
async fn narrow(node: &Node) -> Client {
    let limits = Limits { operations: 2, ..Limits::default() };
    Client::connect(node.cluster.client().timeout(TIMEOUT).limits(limits)).await.unwrap()
}

#[test]
fn calls_beyond_the_in_flight_limit_queue_and_complete_despite_1000_open_watches() {
    let node = Node::start();
    block_on(async {
        let client = narrow(&node).await;
        let mut watchers = JoinSet::new();
        for number in 0..1000 {
            let watch =
                if number % 2 == 0 { client.watch("go").await } else { client.watch_prefix("g").await };
            let mut watch = watch.unwrap();
            watchers.spawn(async move { watch.next().await.unwrap().unwrap().kind });
        }
        let increment = |client: Client| async move { client.incr("n", 1).await.unwrap() };
        // The last call waits for one disk sync per two calls before it, all within its own timeout.
        let mut values = (0..50).map(|_| increment(client.clone())).collect::<JoinSet<_>>().join_all().await;
        values.sort_unstable();
        assert!(values.into_iter().eq(1..=50));
        client.put("go", "now").await.unwrap();
        let events = timeout(TIMEOUT, watchers.join_all()).await.unwrap();
        assert_eq!(events, vec![EventKind::Put("now".into()); 1000]);
    });
}

#[test]
fn write_to_a_stalled_cluster_fails_definitely_or_with_a_resolvable_ticket() {
    let node = Node::start();
    block_on(async {
        let client = narrow(&node).await;
        client.incr("n", 0).await.unwrap();
        let hasty = client.with_timeout(Duration::from_millis(500));
        node.cluster.signal("n1", "STOP");
        let increment = |client: Client| async move { client.incr("n", 1).await.unwrap_err() };
        let mut calls: JoinSet<_> = (0..2).map(|_| increment(hasty.clone())).collect();
        calls.spawn(increment(client.with_timeout(Duration::from_millis(1))));
        let (unknown, definite): (Vec<_>, Vec<_>) =
            calls.join_all().await.into_iter().partition(|error| !error.is_definite());
        assert_matches!(definite[..], [ClientError::Backlog { operations: 2, .. }], "{definite:?}");
        assert!(hasty.watch("n").await.is_err() && hasty.list("").next().await.unwrap().is_err());
        node.cluster.signal("n1", "CONT");

        let mut applied = 0;
        for error in unknown {
            let resolution = client.resolve(error.ticket().unwrap()).await.unwrap();
            applied += i64::from(matches!(resolution, Resolution::Applied(_)));
        }
        assert_eq!(client.incr("n", 0).await, Ok(applied));
    });
}

#[test]
fn dropped_futures_leave_no_lock_and_lose_no_event() {
    let node = Node::start();
    block_on(async {
        let client = narrow(&node).await;
        let options = LockOptions::new().ttl(HOUR);
        let mut watch = client.watch("l").await.unwrap();
        node.cluster.signal("n1", "STOP");
        let brief = Duration::from_millis(50);
        assert!(timeout(brief, client.lock("l", options.clone())).await.is_err());
        assert!(timeout(brief, watch.next()).await.is_err());
        for _ in 0..5 {
            assert!(timeout(brief, client.put("k", "v")).await.is_err());
        }
        node.cluster.signal("n1", "CONT");

        let own = client.clone();
        let options = options.wait(TIMEOUT).label("second");
        // Use `tokio::spawn` to check at compile time that the future is `Send`.
        let guard = tokio::spawn(async move { own.lock("l", options).await }).await.unwrap().unwrap();
        guard.release().await.unwrap();
        loop {
            let put = watch.next().await.unwrap().unwrap();
            assert_eq!(watch.next().await.unwrap().unwrap().kind, EventKind::Deleted);
            if put.value().unwrap().starts_with(b"second") {
                break;
            }
        }
        client.put("k", "w").await.unwrap();
    });
}

#[test]
fn dropping_the_last_client_handle_releases_locks_and_closes_sessions() {
    let node = Node::start();
    let client = node.connect();
    let watch = client.watch_prefix("").unwrap();
    let guard = client.lock("l", LockOptions::new().ttl(HOUR)).unwrap();
    for number in 0..16 {
        client.put(number.to_string(), "v").unwrap();
    }
    node.until_metric("haystack_group_sessions", |sessions| sessions == 4.0);
    drop((client, watch));
    assert!(guard.is_held());
    drop(guard);
    assert_eq!(value(&node.connect(), "l"), None);
    node.until_metric("haystack_group_sessions", |sessions| sessions == 0.0);
}

#[test]
fn every_call_times_out_if_no_daemon_answers() {
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let options = Options::new([silent.local_addr().unwrap().to_string()]).timeout(Duration::from_millis(50));
    let client = BlockingClient::open(options.clone()).unwrap();
    let errors = [
        BlockingClient::connect(options).err(),
        client.get("k").err(),
        client.incr("k", 1).err(),
        client.map().err(),
        client.list("").next().unwrap().err(),
        client.delete_prefix("").err(),
        client.watch("k").err(),
        client.lock("k", LockOptions::new()).err(),
    ];
    assert_eq!(errors.to_vec(), vec![Some(Error::Unreachable(Wait::Connection).into()); 8]);
}
