//! Pub/sub, where a command can cause any number of replies on any connection.

use super::{Pair, Raw, Store, lines};

/// Sends commands and a `PING`, and returns everything that arrives before the answer to that `PING`.
fn exchange(redis: &mut Raw, commands: &str) -> Vec<String> {
    redis.send(format!("{}\nping end-of-line\n", commands.replace("; ", "\n")).as_bytes());
    let frames = std::iter::repeat_with(|| redis.next().unwrap().to_string());
    // Ignore the source position in a Lua error.
    let shorten = |frame: String| frame.split(" script: ").next().unwrap().to_owned();
    frames.take_while(|frame| !frame.ends_with("end-of-line")).map(shorten).collect()
}

pub(super) fn subscribers_and_publishers_get_the_replies_of_a_real_server(store: &Store) {
    compare_messages(&mut Pair::start(store), include_str!("pubsub.txt"));
}

/// Runs the lines of a file, and checks that both connections receive the same from both servers.
pub(super) fn compare_messages(pair: &mut Pair, text: &str) {
    let mut differences = Vec::new();
    for protocol in ["2", "3"] {
        pair.reset(protocol);
        // Only on one daemon does a `PING` wait for earlier messages.
        pair.connections[1][0] = pair.store.raw(0);
        pair.connections[1][0].ask(&["hello", protocol]);
        for line in lines(text) {
            let (at, commands) = line.strip_prefix("other ").map_or((0, line), |commands| (1, commands));
            for (at, commands) in [(at, commands), (1 - at, "")] {
                let [ours, theirs] = pair.connections[at].each_mut().map(|redis| exchange(redis, commands));
                if ours != theirs {
                    differences
                        .push(format!("RESP{protocol}: {line}\n  ours:   {ours:?}\n  theirs: {theirs:?}"));
                }
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
