//! The locks and watches of this tree's client work with daemons of the previous release.

use std::sync::mpsc;
use std::thread;

use haystack_client::{BlockingClient, LockOptions, Update, WatchOptions};
use haystack_e2e::Cluster;

use super::{DURABLE, PREVIOUS};

fn previous_release() -> (Cluster, BlockingClient) {
    let cluster = Cluster::bootstrap_keyed(PREVIOUS.binary("haystackd"), 3, DURABLE);
    let client = BlockingClient::connect(cluster.client()).unwrap();
    (cluster, client)
}

#[test]
#[ignore = "tests/run upgrade"]
fn a_watch_of_the_previous_release_starts_from_the_current_state() {
    let (_cluster, client) = previous_release();
    client.put("config/old", "1").unwrap();
    let watch = client.watch_initial(WatchOptions::prefix("config/")).unwrap();
    let mut seen = watch.flat_map(|update| match update.unwrap() {
        Update::Changes(events) => Vec::from_iter(events.into_iter().map(|event| event.key)),
        other => vec![format!("{other:?}").into()],
    });
    assert_eq!(Vec::from_iter(seen.by_ref().take(2)), ["config/old", "Synced"]);
    for key in ["config/new", "config/old"] {
        client.put(key, "2").unwrap();
        assert_eq!(seen.next().unwrap(), key);
    }
}

#[test]
#[ignore = "tests/run upgrade"]
fn waiters_get_a_lock_of_the_previous_release_in_turn() {
    let (_cluster, client) = previous_release();
    let (sender, tokens) = mpsc::channel();
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                for _ in 0..5 {
                    let guard = client.lock("leader", LockOptions::new()).unwrap();
                    // The others meet the held lock during this write.
                    client.incr("steps", 1).unwrap();
                    sender.send(guard.fencing_token()).unwrap();
                    guard.release().unwrap();
                }
            });
        }
    });
    let tokens = Vec::from_iter(tokens.try_iter());
    assert!(tokens.len() == 15 && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}
