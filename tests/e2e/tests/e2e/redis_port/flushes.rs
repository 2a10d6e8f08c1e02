//! Flushes beside the locks of native clients.

use std::assert_matches;
use std::time::Duration;

use haystack_client::{BlockingClient, ClientError, LockOptions};
use haystack_e2e::process::TIMEOUT;

use super::*;

#[test]
fn a_held_lock_outlasts_plain_and_scripted_flushes() {
    let store = Store::start_with(1, &[], |_| {});
    let redis = &mut store.raw(0);
    let client = BlockingClient::connect(store.cluster.client().timeout(TIMEOUT)).unwrap();
    let options = LockOptions::new().label("migration").ttl(Duration::from_secs(3600)).no_wait();
    let _held = client.lock("lock", options.clone()).unwrap();
    for flush in [&["FLUSHDB"][..], &["FLUSHALL"], &["EVAL", "return redis.call('flushall')", "0"]] {
        assert_eq!(redis.ask(&["SET", "data", "old"]), "+OK");
        assert_eq!(redis.ask(flush), "+OK");
        assert_eq!(redis.ask(&["EXISTS", "data"]), ":0", "{flush:?}");
        let second = client.lock("lock", options.clone());
        assert_matches!(second, Err(ClientError::LockHeld { .. }), "{flush:?}");
    }
}
