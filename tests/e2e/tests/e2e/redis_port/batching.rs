//! Commands that share a commit behave as if each had run alone.

use std::thread;

use haystack_client::{BlockingClient, EventKind};
use haystack_e2e::process::TIMEOUT;

use super::raw::Raw;
use super::{Store, TAGS};

/// Sends inline commands in one write, and returns their replies.
fn pipeline(redis: &mut Raw, commands: &str) -> Vec<String> {
    redis.send(format!("{commands}\n").as_bytes());
    commands.lines().map(|_| redis.next().unwrap().to_string()).collect()
}

#[test]
fn a_watcher_gets_one_event_with_its_own_version_per_write() {
    let store = Store::start(&[]);
    let mut watch =
        BlockingClient::connect(store.cluster.client().timeout(TIMEOUT)).unwrap().watch("k").unwrap();
    let unwatched = TAGS.map(|tag| format!("INCR {tag}\n")).concat().repeat(5);
    let script = "EVAL \"return redis.call('incr', KEYS[1])\" 1 k";
    pipeline(&mut store.raw(0), &format!("SET k 1\nSET k 2\n{unwatched}{script}\n{script}\nDEL k"));
    thread::scope(|scope| {
        for mut redis in (0..8).map(|client| store.raw(client % 2)) {
            scope.spawn(move || (0..20).for_each(|_| drop(redis.ask(&["APPEND", "k", "x"]))));
        }
    });
    let put = |value: String| EventKind::Put(value.into());
    let pipelined = (1..=4).map(|number| put(number.to_string())).chain([EventKind::Deleted]);
    let mut previous = None;
    for expected in pipelined.chain((1..=160).map(|len| put("x".repeat(len)))) {
        let event = watch.next_timeout(TIMEOUT).unwrap().unwrap();
        assert_eq!(event.kind, expected);
        assert!(previous.replace(event.version) < Some(event.version));
    }
}

#[test]
fn a_pipelined_script_sees_the_time_at_which_it_runs() {
    let store = Store::start(&["--resp-script-timeout=200ms"]);
    let time = "EVAL \"local now = redis.call('time') return now[1] * 1e6 + now[2]\" 0";
    let replies = pipeline(&mut store.raw(0), &format!("{time}\nEVAL 'while true do end' 0\n{time}"));
    assert!(replies[0].starts_with(':') && replies[0] < replies[2], "{replies:?}");
}
