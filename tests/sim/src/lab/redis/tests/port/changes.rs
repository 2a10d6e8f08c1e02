//! `HAYSTACK.CHANGES`.

use haystack_client::core::data;
use haystack_wire::ids::Slot;
use haystack_wire::message::data::Pattern;

use super::blocking::block;
use super::*;
use crate::check::excuses::HISTORY_AGE;
use crate::scenario::{MILLIS, SECONDS};

/// A client's prefix and cursor.
#[derive(Clone)]
struct Watcher {
    prefix: String,
    cursor: String,
}

impl Watcher {
    fn new(prefix: &str) -> Self {
        Self { prefix: prefix.to_owned(), cursor: "0".to_owned() }
    }

    /// A watcher that has read all existing keys.
    fn synced(redis: &mut Raw, prefix: &str) -> Self {
        let mut watcher = Self::new(prefix);
        while !watcher.call(redis, "").contains(&"synced".to_owned()) {}
        watcher
    }

    fn line(&self, options: &str) -> String {
        format!("HAYSTACK.CHANGES \"{}\" {} {options}", self.prefix, self.cursor)
    }

    fn call(&mut self, redis: &mut Raw, options: &str) -> Vec<String> {
        send(redis, &self.line(options));
        self.read(redis)
    }

    /// Takes a reply's cursor, and returns each event as the words that are not nil.
    fn read(&mut self, redis: &mut Raw) -> Vec<String> {
        let reply = redis.next().unwrap();
        let [cursor, events] = &reply.items[..] else { panic!("{reply}") };
        self.cursor.clone_from(&cursor.body);
        let words = |event: &Frame| {
            let strings = event.items.iter().filter(|it| !["$-1", "_"].contains(&it.line.as_str()));
            Vec::from_iter(strings.map(|it| it.body.as_str())).join(" ")
        };
        events.items.iter().map(words).collect()
    }
}

fn sorted(mut events: Vec<String>) -> Vec<String> {
    events.sort();
    events
}

/// The polls that wait at all leaders.
fn polls(store: &Store) -> usize {
    store.inspect(|world| {
        let groups = world.record.references.map().unwrap().partitions.iter().map(|it| it.group);
        let replicas =
            groups.flat_map(|group| world.daemons().filter_map(move |at| world.replica(at, group)));
        replicas.map(|replica| replica.watchers()).sum()
    })
}

#[test]
fn the_existing_keys_come_first_and_then_every_kind_of_change() {
    let store = Store::start();
    let redis = &mut store.raw(0);
    ask(redis, "MSET s/a 1 s/b \"\" other 1;HSET s/h f v");
    let mut watcher = Watcher::new("s/");
    let mut first = watcher.call(redis, "");
    assert_eq!(first.pop().unwrap(), "synced");
    assert_eq!(sorted(first), ["put s/a 1", "put s/b ", "put s/h"]);
    for (writes, expected) in [
        ("SET other 2", &[][..]),
        ("SET s/a 2;DEL s/a", &["put s/a 2", "delete s/a"]),
        ("HSET s/h g w", &["put s/h"]),
        ("SET s/h \"\"", &["put s/h "]),
        ("DEL s/h", &["delete s/h"]),
        ("FLUSHALL", &["delete s/b"]),
        ("SET s/t 1 PX 500", &["put s/t 1"]),
    ] {
        ask(redis, writes);
        assert_eq!(watcher.call(&mut store.raw(1), ""), expected, "{writes}");
    }
    assert_eq!(watcher.call(redis, "BLOCK 0"), ["expire s/t"]);
}

#[test]
fn every_event_has_three_elements_in_both_protocols() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    ask(redis, "SET a 1;SADD b x");
    for (version, nil) in [(2, "$-1"), (3, "_")] {
        let reply = run(redis, &format!("HELLO {version};HAYSTACK.CHANGES b 0"));
        let expected = format!("*2 *3 $3 put $1 b {nil} *3 $6 synced {nil} {nil}");
        assert_eq!(reply.items[1].to_string(), expected);
    }
}

#[test]
fn a_listing_in_small_steps_never_shows_an_older_value_or_half_a_transaction() {
    let store = Store::start();
    let mut daemons = [0, 1, 2].map(|daemon| store.raw(daemon));
    let write = |redis: &mut Raw, value: usize| {
        ask(redis, &format!("MSET {}", each(6, &format!("k{{a}}# {value} "))))
    };
    write(&mut daemons[0], 0);
    let mut watcher = Watcher::new("k");
    let mut copy = std::collections::BTreeMap::new();
    let mut is_synced = false;
    for round in 1..24 {
        let redis = &mut daemons[round % 3];
        for event in watcher.call(redis, "COUNT 2") {
            match event.split(' ').collect::<Vec<_>>()[..] {
                ["put", key, value] => {
                    let value: usize = value.parse().unwrap();
                    assert!(copy.insert(key.to_owned(), value) < Some(value), "{event}");
                }
                _ => is_synced = event == "synced",
            }
        }
        let values = Vec::from_iter(copy.values());
        assert!(!is_synced || values == [values[0]; 6], "{copy:?}");
        if round % 3 == 1 {
            write(redis, round);
        }
    }
    assert!(is_synced);
}

#[test]
fn a_cursor_can_be_repeated_and_continues_through_a_split_and_the_loss_of_its_daemon() {
    let store = Store::start();
    let [first, second] = &mut [store.raw(0), store.raw(1)];
    let mut watcher = Watcher::synced(first, "k");
    let write =
        |redis: &mut Raw, value: u32| ask(redis, &format!("MSET {}", each(20, &format!("k# {value} "))));
    let puts = |value: u32| sorted((0..20).map(|key| format!("put k{key} {value}")).collect());
    write(first, 1);
    assert_eq!(sorted(watcher.clone().call(first, "")), puts(1));
    assert_eq!(sorted(watcher.call(first, "")), puts(1));
    store.split(1);
    write(first, 2);
    store.kill(0);
    store.until("new leaders", || ask(second, "DBSIZE") == ":20");
    assert_eq!(sorted(watcher.call(second, "BLOCK 0")), puts(2));
    assert!(watcher.call(second, "BLOCK 100").is_empty());
}

#[test]
fn a_waiting_call_hears_of_a_write_soon_after_a_failover_and_after_a_split() {
    let store = Store::start();
    store.lead("k", 2);
    let writer = &mut store.raw(1);
    let mut watcher = Watcher::synced(writer, "k");
    let redis = &mut block(&store, &watcher.line("BLOCK 0"));
    store.pass(500 * MILLIS);
    store.kill(2);
    store.until("a write", || ask(writer, "SET k 1") == "+OK");
    let written = store.now();
    assert_eq!(watcher.read(redis), ["put k 1"]);
    assert!(store.now() - written < SECONDS);
    (1..=4).for_each(|partition| store.split(partition));
    for key in 0..12 {
        send(redis, &watcher.line("BLOCK 0"));
        ask(writer, &format!("SET k{key} 2"));
        assert_eq!(watcher.read(redis), [format!("put k{key} 2")]);
    }
}

#[test]
#[ignore = "tests/run long"]
fn waiting_calls_share_one_poll_and_come_back_without_a_request() {
    let store = Store::start();
    let writer = &mut store.raw(1);
    let start = Watcher::synced(writer, "k");
    let mut clients = Vec::from_iter((0..40).map(|_| (start.clone(), store.raw(0))));
    let mut round = |value: u32| {
        clients.iter_mut().for_each(|(watcher, redis)| send(redis, &watcher.line("BLOCK 0")));
        store.until("the polls", || polls(&store) == 4);
        store.pass(500 * MILLIS);
        assert_eq!((polls(&store), store.metric(0, "blocked_clients")), (4, 40));
        ask(writer, &format!("SET k {value}"));
        for (watcher, redis) in &mut clients {
            assert_eq!(watcher.read(redis), [format!("put k {value}")]);
        }
    };
    round(1);
    let idle = store.work(|| store.pass(500 * MILLIS)).bytes;
    let work = store.work(|| round(2));
    assert!(work.bytes < 2 * idle + 4000, "{work:?}, and {idle} bytes when idle");

    // Clients that go away leave no poll behind.
    clients.iter_mut().for_each(|(watcher, redis)| send(redis, &watcher.line("BLOCK 0")));
    drop(clients);
    store.until("the polls to end", || polls(&store) == 0);
    assert_eq!(store.metric(0, "blocked_clients"), 0);
}

#[test]
fn a_client_that_falls_behind_the_shared_watch_misses_nothing() {
    let store = Settings::single(1).start();
    let [redis, writer] = &mut [store.raw(0), store.raw(0)];
    let mut watcher = Watcher::synced(redis, "k");
    assert!(watcher.call(redis, "BLOCK 500").is_empty());
    // These exceed what the gateway keeps, and one reply.
    let value = "v".repeat(300_000);
    (0..6).for_each(|key| check(writer, &format!("SET k{key} {value}"), "+OK"));
    check(writer, "MSET k6 1 k7 1", "+OK");
    check(writer, "SET k8 1", "+OK");
    let mut replies = Vec::new();
    while replies.concat::<String>().len() < 9 {
        let events = watcher.call(redis, "BLOCK 0 COUNT 1");
        replies.push(sorted(events.iter().map(|event| event[4..6].to_owned()).collect()));
    }
    let replies = Vec::from_iter(replies.iter().map(|keys| keys.join("+")));
    assert_eq!(replies, ["k0", "k1", "k2", "k3", "k4", "k5", "k6+k7", "k8"]);
}

#[test]
fn a_large_flush_resets_once_and_only_the_copies_that_it_would_reach_in_steps() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    ask(redis, "SET a 1");
    load(redis, "MSET", "k# 1", 1500);
    let mut small = Watcher::synced(redis, "a");
    let mut watcher = Watcher::synced(redis, "k");
    let waiting = &mut block(&store, &watcher.line("BLOCK 0"));
    store.pass(500 * MILLIS);
    ask(redis, "FLUSHDB;SET kept 1");
    assert_eq!(watcher.clone().call(redis, ""), ["reset"]);
    assert_eq!(watcher.read(waiting), ["reset"]);
    let mut events = watcher.call(redis, "COUNT 2000");
    store.pass(SECONDS);
    events.extend(watcher.call(redis, "COUNT 2000"));
    events.retain(|event| !event.starts_with("delete"));
    assert_eq!(events, ["put kept 1", "synced"]);
    assert_eq!(small.call(redis, ""), ["delete a"]);
}

#[test]
fn a_large_commit_resets_only_the_copies_that_it_would_reach_in_steps() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    let mut small = Watcher::synced(redis, "a");
    let mut watcher = Watcher::synced(redis, "k");
    let waiting = &mut block(&store, &watcher.line("BLOCK 0"));
    store.pass(500 * MILLIS);
    let value = "v".repeat(1600 << 10);
    check(redis, &format!("MSET k0 {value} a 1 k1 {value};SET k0 2;SET k1 2"), "+OK");
    assert!(watcher.clone().call(redis, "") == ["reset"]);
    assert!(watcher.read(waiting) == ["reset"]);
    assert_eq!(watcher.call(redis, ""), ["put k0 2", "put k1 2", "synced"]);
    assert_eq!(small.call(redis, ""), ["put a 1"]);
}

#[test]
#[ignore = "tests/run simulations"]
fn the_shared_watches_are_limited_and_an_unused_one_makes_room() {
    let store = Settings { threads: 4, ceiling: Some(64 << 20), ..Settings::single(16) }.start();
    let mut waiting = Vec::new();
    let (watcher, mut refused) = loop {
        let mut redis = store.on_thread(0);
        let watcher = Watcher::synced(&mut redis, &format!("p{}", waiting.len()));
        let reply = ask(&mut redis, &watcher.line("BLOCK 1"));
        if reply.starts_with('-') {
            assert!(reply.contains("wait for the changes of too many prefixes"), "{reply}");
            break (watcher, redis);
        }
        send(&mut redis, &watcher.line("BLOCK 0"));
        waiting.push(redis);
    };
    waiting.pop();
    store.until("a disconnect", || store.metric(0, "blocked_clients") == waiting.len() as u64);
    assert!(watcher.clone().call(&mut refused, "BLOCK 1").is_empty());
}

#[test]
#[ignore = "tests/run simulations"]
fn calls_that_do_not_wait_leave_half_of_the_places_to_native_watchers() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    let mut known = Watcher::synced(redis, "k");
    let mut replies = (0..1100).map(|number| ask(redis, &format!("HAYSTACK.CHANGES {number:0512} 0")));
    assert_eq!(replies.position(|reply| reply.contains("have watched too many prefixes")), Some(1023));
    ask(redis, "SET k 1");
    assert_eq!(known.call(redis, ""), ["put k 1"]);
}

#[test]
fn a_cursor_with_far_more_ranges_than_partitions_starts_over() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    let mut watcher = Watcher::synced(redis, "k");
    let bookmark = watcher.cursor.parse().unwrap();
    for (ranges, expected) in [(8, &[][..]), (256, &["reset"])] {
        // A watcher divides its cursor as the map says.
        let mut map = store.inspect(|world| world.record.references.map().unwrap().clone());
        let whole = map.partitions.remove(0);
        let width = haystack_wire::slot::SLOTS / ranges;
        for number in 0..ranges {
            let mut part = whole.clone();
            part.first = Slot(number * width);
            part.last = Slot(number * width + width - 1);
            map.partitions.push(part);
        }
        let mut divided = data::Watcher::resume_at(Pattern::Prefix("k".into()), &bookmark).unwrap();
        while divided.poll_request(&map, haystack_wire::Instant::ZERO).is_some() {}
        watcher.cursor = divided.bookmark().unwrap().to_string();
        assert_eq!(watcher.call(redis, ""), expected);
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn a_waiting_calls_cursor_passes_the_changes_of_other_databases() {
    let store = Settings::single(1).start();
    let mut watcher = Watcher::synced(&mut store.raw(0), "");
    let wait = HISTORY_AGE + 30 * SECONDS;
    let redis = &mut block(&store, &watcher.line(&format!("BLOCK {}", wait / MILLIS)));
    store.pass(500 * MILLIS);
    ask(&mut store.raw(0), "SELECT 5;SET hidden 1");
    store.pass(wait);
    assert!(watcher.read(redis).is_empty());
    // Without BLOCK, the call asks the leader, as it would on another daemon.
    assert_eq!(watcher.call(redis, ""), [""; 0]);
}

#[test]
#[ignore = "tests/run simulations"]
fn long_replies_draw_on_the_budget_and_a_shared_value_counts_once() {
    const CEILING: u64 = 64 << 20;
    let store = Settings { ceiling: Some(CEILING), ..Settings::single(1) }.start();
    let writer = &mut store.raw(0);
    let value = "v".repeat(4 << 20);
    let mut watcher = Watcher::synced(writer, "k");
    let clients = &mut Vec::from_iter((0..20).map(|_| store.raw(0)));
    clients.iter_mut().for_each(|redis| send(redis, &watcher.line("BLOCK 0")));
    store.pass(500 * MILLIS);
    check(writer, &format!("SET k {value}"), "+OK");
    store.pass(500 * MILLIS);
    assert_eq!(store.metric(0, "bulk_bytes") >> 20, 4);
    for redis in &mut *clients {
        assert!(watcher.read(redis) == [format!("put k {value}")]);
    }
    store.until("free memory", || store.metric(0, "bulk_bytes") == 0);

    // Each of these calls reads its own copy.
    for redis in &mut *clients {
        send(redis, "HAYSTACK.CHANGES k 0");
        store.pass(100 * MILLIS);
        assert!(store.metric(0, "bulk_bytes") <= CEILING);
    }
    let last = read(clients.last_mut().unwrap());
    assert!(last.starts_with("-TRYAGAIN") && last.contains("too little free memory"), "{last:.200}");
    clients.clear();
    store.until("free memory", || store.metric(0, "bulk_bytes") == 0);
    assert!(Watcher::new("k").call(writer, "") == [format!("put k {value}")]);
}

#[test]
fn a_long_value_is_listed_and_reported() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    let value = "v".repeat(1600 << 10);
    check(redis, &format!("SET k {value}"), "+OK");
    let mut watcher = Watcher::new("k");
    assert!(watcher.call(redis, "") == [format!("put k {value}")]);
    assert_eq!(watcher.call(redis, ""), ["synced"]);
    let waiting = &mut block(&store, &watcher.line("BLOCK 0"));
    ask(redis, "APPEND k w");
    assert!(watcher.read(waiting) == [format!("put k {value}w")]);
}

#[test]
#[ignore = "tests/run simulations"]
fn calls_take_turns_if_their_long_values_are_too_many() {
    let store = Settings::single(1).start();
    let value = "v".repeat(9 << 20);
    check(&mut store.raw(0), &format!("SET k {value}"), "+OK");
    let mut clients = [(); 3].map(|()| (Watcher::new("k"), store.raw(0)));
    clients.iter_mut().for_each(|(watcher, redis)| send(redis, &watcher.line("")));
    for (watcher, redis) in &mut clients {
        assert!(watcher.read(redis) == [format!("put k {value}")]);
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn a_rare_caller_gets_its_changes_and_a_late_one_starts_over() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    let mut watcher = Watcher::synced(redis, "k");
    ask(redis, "SET k 1");
    // The leader answers the first request after a minute only by renewing the watch.
    store.pass(70 * SECONDS);
    assert_eq!(watcher.call(redis, ""), ["put k 1"]);
    ask(redis, "SET k 2");
    store.pass(HISTORY_AGE + 30 * SECONDS);
    assert_eq!(watcher.call(redis, "BLOCK 0"), ["reset"]);
    assert_eq!(watcher.call(redis, "BLOCK 0"), ["put k 2", "synced"]);
}

#[test]
fn a_watch_stays_within_its_database_and_its_cursor_names_no_other_key() {
    let store = Settings::single(1).start();
    let [zero, five] = &mut [store.raw(0), store.raw(0)];
    ask(zero, "MSET a 0 ~ 0;SCRIPT LOAD return");
    ask(five, &format!("SELECT 5;SET a 5;MSET {}", each(20, &format!("z{}# 5 ", "secret".repeat(50)))));
    let mut watcher = Watcher::new("");
    let mut events = Vec::new();
    while events.last().is_none_or(|event| event != "synced") {
        events.extend(watcher.call(zero, "COUNT 1"));
        assert!(watcher.cursor.len() < 100, "{}", watcher.cursor);
    }
    assert_eq!(events, ["put a 0", "put ~ 0", "synced"]);
    let mut other = Watcher::new("a");
    assert_eq!(other.call(five, ""), ["put a 5", "synced"]);
    ask(five, "SET a 6");
    assert!(watcher.call(zero, "BLOCK 300").is_empty());
    assert_eq!(other.call(five, ""), ["put a 6"]);
    assert!(ask(zero, &other.line("")).contains("another prefix or database"));
}

#[test]
fn bad_arguments_are_refused_with_the_remedy() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    let cursor = Watcher::synced(redis, "k").cursor;
    for (arguments, expected) in [
        ("k", "-ERR wrong number of arguments"),
        ("k 17", "-ERR invalid cursor: pass it exactly"),
        (&format!("k {}", &cursor[..cursor.len() - 2]), "-ERR invalid cursor: pass it exactly"),
        (&format!("j {cursor}"), "-ERR invalid cursor: it belongs to another prefix"),
        (&format!("{} 0", "k".repeat(513)), "-ERR the prefix is longer than 512 bytes"),
        ("k 0 BLOCK", "-ERR syntax error: expected HAYSTACK.CHANGES prefix cursor [BLOCK ms]"),
        ("k 0 MATCH *", "-ERR syntax error"),
        ("k 0 BLOCK -1", "-ERR timeout is negative"),
        ("k 0 BLOCK soon", "-ERR value is not an integer"),
        ("k 0 COUNT 0", "-ERR COUNT must be positive"),
        ("{haystack.db05.fa} 0", "-NOPERM keys that begin with {haystack.db are reserved"),
        ("k 0 block 9223372036854775807 count 9223372036854775807", "*2 "),
    ] {
        let reply = ask(redis, &format!("HAYSTACK.CHANGES {arguments}"));
        assert!(reply.starts_with(expected), "{arguments}: {reply}");
    }
    assert!(ask(redis, "MULTI;HAYSTACK.CHANGES k 0").contains("not allowed inside a transaction"));
    assert!(ask(redis, "DISCARD;EVAL \"redis.call('haystack.changes', 'k', '0')\" 0").starts_with("-ERR"));
}

#[test]
fn rights_are_checked_at_each_call_and_while_it_waits() {
    let store = Settings::single(1).start();
    store.set_users(&[user("app", "read app/"), user("writer", "write")]);
    assert!(ask(&mut store.raw(0), "HAYSTACK.CHANGES app/ 0").starts_with("-NOAUTH"));
    assert!(ask(&mut store.login("writer"), "HAYSTACK.CHANGES app/ 0").starts_with("-NOPERM"));
    let redis = &mut store.login("app");
    assert!(ask(redis, "HAYSTACK.CHANGES ap 0").starts_with("-NOPERM"));
    let watcher = Watcher::synced(redis, "app/config/");
    send(redis, &watcher.line("BLOCK 0"));
    store.until("a waiting call", || store.metric(0, "blocked_clients") == 1);
    store.set_users(&[user("app", "read other/")]);
    assert!(read(redis).starts_with("-NOPERM"));
    assert!(ask(redis, &watcher.line("")).starts_with("-NOPERM"));
}

#[test]
fn a_waiting_call_ends_like_other_blocking_commands() {
    let store = Settings::single(1).start();
    let admin = &mut store.raw(0);
    let mut watcher = Watcher::synced(admin, "k");
    let start = store.now();
    assert!(watcher.call(admin, "BLOCK 4000").is_empty());
    assert!((4000 * MILLIS..4100 * MILLIS).contains(&(store.now() - start)));

    let redis = &mut block(&store, &format!("CLIENT ID;{0};{0};{0}", watcher.line("BLOCK 0")));
    let id = read(redis).split_off(1);
    assert_eq!(ask(admin, &format!("CLIENT UNBLOCK {id}")), ":1");
    assert!(watcher.read(redis).is_empty());
    assert_eq!(ask(admin, &format!("CLIENT UNBLOCK {id} ERROR")), ":1");
    assert!(read(redis).starts_with("-UNBLOCKED"));
    assert_eq!(ask(admin, &format!("CLIENT KILL ID {id}")), ":1");
    assert!(redis.next().is_none());

    let redis = &mut block(&store, &watcher.line("BLOCK 0"));
    store.with_gateway(0, |driver| {
        driver.threads.gateways().for_each(|gateway| gateway.stop(haystack_wire::Instant::ZERO));
    });
    assert!(redis.next().is_none());
}

#[test]
fn an_outage_is_not_reported_as_an_absence_of_changes() {
    let store = Settings { withdraws: false, ..Settings::default() }.start();
    let mut watcher = Watcher::synced(&mut store.raw(0), "k");
    let redis = &mut block(&store, &watcher.line("BLOCK 8000"));
    store.pass(500 * MILLIS);
    [1, 2].into_iter().for_each(|daemon| store.set_paused(daemon, true));
    assert!(read(redis).starts_with("-TRYAGAIN"));
    assert!(ask(redis, &watcher.line("")).starts_with("-TRYAGAIN"));
    [1, 2].into_iter().for_each(|daemon| store.set_paused(daemon, false));
    store.until("a write", || ask(redis, "SET k 1") == "+OK");
    assert_eq!(watcher.call(redis, "BLOCK 0")[0], "put k 1");
}

#[test]
fn a_pipeline_shares_its_commit_under_a_watcher_unless_it_writes_a_key_twice() {
    let store = Store::start();
    let [app, redis] = &mut [0, 1].map(|daemon| store.raw(daemon));
    let mut watcher = Watcher::synced(redis, "routes/");
    let mut write = |commands: &[&str], rounds| {
        let each_key = |key| commands.iter().map(move |it| it.replace('#', &format!("{key}")));
        let lines = Vec::from_iter((0..rounds).flat_map(each_key));
        let work = store.work(|| assert!(!app.pipeline(&lines.join("; ")).contains('-')));
        let mut events = 0;
        while let new @ 1.. = watcher.call(redis, "BLOCK 1000").len() {
            events += new;
        }
        (events, work.entries)
    };
    for command in
        ["SET routes/s# 1", "HSET routes/h# f 1", "MULTI; SET routes/m# 1; APPEND routes/m# 2; EXEC"]
    {
        let (events, entries) = write(&[command], 100);
        assert!(events == 100 && entries <= 20, "{command}: {events} events in {entries} entries");
    }
    assert_eq!(write(&["SET routes/t# 1", "SET routes/t# 2"], 5).0, 10);
    assert_eq!(
        write(&["HSET routes/{a}u# f 1", "RENAME routes/{a}u# routes/{a}v#", "HSET routes/{a}u# f 1"], 5).0,
        20
    );
}
