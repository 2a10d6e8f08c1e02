//! Contention with a script that only the real interpreter's time limit can end.

use std::thread;

use redis::{Commands, Script};

use super::{Store, TAGS};

#[test]
#[ignore = "tests/run redis: unoptimized daemons on a busy host let the contended commands time out"]
fn a_script_never_fails_on_a_state_that_did_not_exist() {
    // A torn run lasts for this much processor time, which a busy host stretches towards the command's timeout.
    let store = Store::start(&["--resp-script-timeout", "100ms"]);
    let loops_if_torn = &Script::new("while redis.call('get', KEYS[1]) ~= redis.call('get', KEYS[2]) do end");
    thread::scope(|scope| {
        for client in 0..12 {
            let mut redis = store.connect(client % 3);
            let mut step = move || match client % 3 {
                0 => loops_if_torn.key(&TAGS[..2]).invoke::<()>(&mut redis),
                _ => redis.mset(&[(TAGS[0], client), (TAGS[1], client)]),
            };
            scope.spawn(move || (0..25).for_each(|_| step().unwrap()));
        }
    });
}
