//! What `MONITOR` shows, to whom, and for how long.

use super::*;

fn monitoring(mut redis: Raw) -> Raw {
    check(&mut redis, "MONITOR", "+OK");
    redis
}

/// The lines up to a marker that `redis` sends, each as its database and its words without quotes.
fn shown(monitor: &mut Raw, redis: &mut Raw) -> Vec<String> {
    check(redis, "ECHO marker", "$6 marker");
    let next = || {
        let line = read(monitor);
        let (head, words) = line.split_once("] ").expect(&line);
        let database = head.split([' ', '[']).nth(2).expect(&line);
        format!("{database} {}", words.replace(r#"\""#, ""))
    };
    std::iter::repeat_with(next).take_while(|line| !line.ends_with("ECHO marker")).collect()
}

fn start_with_users() -> Store {
    let store = Settings::single(1).start();
    store.set_users(&[
        user("root", "read,write,admin"),
        user("app", "read,write"),
        user("tenant", "read,write,admin own/"),
        user("blind", "write,admin"),
    ]);
    store
}

#[test]
fn a_line_has_the_format_of_valkey() {
    let store = Settings::single(1).start();
    let monitor = &mut monitoring(store.raw(0));
    let redis = &mut store.raw(0);
    redis.call(&[&b"set"[..], b"a b", b"\"'\\\r\n\t\x07\x08\x00\xff"]);
    let line = read(monitor);
    let (time, rest) = line[1..].split_once(' ').unwrap();
    assert!(time.parse::<f64>().is_ok() && time.split_once('.').unwrap().1.len() == 6, "{line}");
    let info = ask(redis, "CLIENT INFO");
    let address = info.split(' ').find_map(|it| it.strip_prefix("addr=")).unwrap();
    let expected = format!(r#"[0 {address}] "set" "a b" "\"'\\\r\n\t\a\b\x00\xff""#);
    assert_eq!(rest, haystack_kit::redis::escaped(expected.as_bytes()));
}

#[test]
fn a_monitor_sees_each_command_of_its_daemon_once_on_whichever_thread() {
    let store = Settings { threads: 3, ..Settings::default() }.start();
    let monitor = &mut monitoring(store.on_thread(1));
    for thread in 0..3 {
        check(&mut store.raw(1), "SET elsewhere 1", "+OK");
        let redis = &mut store.on_thread(thread);
        let commands =
            ["SET a 1", "INCR a", "GET a", "KEYS *", "BLPOP q 0.01", "PUBLISH c m", "EVAL return 0"];
        redis.pipeline(&commands.join("; "));
        assert_eq!(shown(monitor, redis), commands.map(|it| format!("0 {it}")));
        redis.pipeline("SELECT 2; GET a");
        assert_eq!(shown(monitor, redis), ["2 SELECT 2", "2 GET a"]);
    }
}

#[test]
fn the_commands_of_a_transaction_are_shown_only_if_it_runs() {
    let store = Settings::single(1).start();
    let monitor = &mut monitoring(store.raw(0));
    let redis = &mut store.raw(0);
    for (commands, expected) in [
        ("MULTI; SET a 1; CONFIG GET save; GET a; EXEC", "MULTI; SET a 1; GET a; EXEC"),
        ("MULTI; SET a 2; DISCARD", "MULTI; DISCARD"),
        ("MULTI; SET a 3; NOTHING; EXEC", "MULTI; EXEC"),
        ("WATCH a; SET a 4; MULTI; SET a 5; EXEC", "WATCH a; SET a 4; MULTI; EXEC"),
        (
            "MULTI; INCR a; EXEC; MULTI; DECR a; EXEC; GET a",
            "MULTI; INCR a; EXEC; MULTI; DECR a; EXEC; GET a",
        ),
    ] {
        redis.pipeline(commands);
        assert_eq!(shown(monitor, redis).join("; ").replace("0 ", ""), expected);
    }
    assert!(ask(redis, "MULTI; MONITOR; EXEC").starts_with("*1 -ERR"));
}

#[test]
fn no_secret_is_shown_even_in_a_malformed_command() {
    let store = start_with_users();
    let monitor = &mut monitoring(store.login("root"));
    let redis = &mut store.login("root");
    assert_eq!(shown(monitor, redis), ["0 AUTH (redacted) (redacted)"]);
    for command in [
        "AUTH secret",
        "auth root secret extra",
        "AUHT secret",
        "HELLO secret",
        "HELLO 2 AUTH root secret",
        "HELLO 2 AUTH secret",
        "ACL SETUSER app >secret",
        "CONFIG SET requirepass secret",
        "CONFIG secret",
        "MODULE LOAD a secret",
        "MIGRATE host 1 k 0 1 AUTH secret",
        "SENTINEL SET main auth-pass secret",
    ] {
        redis.pipeline(&format!("{command}; MULTI; {command}; EXEC"));
        let lines = shown(monitor, redis).join("; ");
        assert!(lines.contains("EXEC") && !lines.contains("secret"), "{lines}");
    }
}

#[test]
fn only_an_administrator_who_reads_all_keys_is_a_monitor() {
    let store = start_with_users();
    assert!(ask(&mut store.raw(0), "MONITOR").starts_with("-NOAUTH"));
    for name in ["app", "tenant", "blind"] {
        assert!(ask(&mut store.login(name), "MONITOR").starts_with("-NOPERM"), "{name}");
    }
    let is_refused = |monitor: &mut Raw| {
        std::iter::from_fn(|| monitor.next()).last().is_some_and(|it| it.line.starts_with("-NOPERM"))
    };
    let switched = &mut monitoring(store.login("root"));
    send(switched, &format!("AUTH app {TOKEN}"));
    assert!(is_refused(switched));
    let demoted = &mut monitoring(store.login("root"));
    store.set_users(&[user("root", "read,write")]);
    assert!(is_refused(demoted));
}

#[test]
fn reset_quit_and_kill_end_a_monitor_and_free_its_place() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    let mut monitors = Vec::from_iter((0..32).map(|_| monitoring(store.raw(0))));
    assert!(ask(redis, "MONITOR").contains("already has 32 monitors"));
    let listed = ask(redis, "CLIENT LIST");
    let ids =
        Vec::from_iter(listed.split(r"\n").filter(|it| it.contains(" flags=O ")).map(|line| {
            line.split(' ').find_map(|it| it.strip_prefix("id=")).unwrap().parse::<u64>().unwrap()
        }));
    assert_eq!(ids.len(), 32);

    check(redis, &format!("CLIENT KILL ID {}", ids.iter().min().unwrap()), ":1");
    assert!(monitors[0].next().is_none());
    assert!(ask(&mut monitors[1], "GET a").starts_with("-ERR a monitor cannot use keys"));
    send(&mut monitors[1], "RESET");
    while read(&mut monitors[1]) != "+RESET" {}
    check(redis, "SET a 1", "+OK");
    check(&mut monitors[1], "GET a", "$1 1");
    send(&mut monitors[2], "QUIT");
    while monitors[2].next().is_some() {}
    monitors.extend((0..3).map(|_| monitoring(store.raw(0))));
}

#[test]
#[ignore = "tests/run long"]
fn long_commands_are_cut_off_and_a_monitor_that_does_not_read_is_disconnected() {
    let store = Settings::single(1).start();
    let monitor = &mut monitoring(store.raw(0));
    let redis = &mut store.raw(0);
    redis.call(&["SET", "k", &"v".repeat(200_000), "NX"]);
    let line = shown(monitor, redis).concat();
    assert!(line.len() < 66_000 && line.ends_with("more bytes) ... (1 more arguments)"), "{}", line.len());

    // Each of these bytes is shown as four.
    let long = "\0".repeat(16 << 10);
    let is_evicted = (0..2000).any(|_| {
        redis.call(&["CLIENT", "SETINFO", "lib-ver", &long]);
        store.metric(0, "connections") == 1
    });
    assert!(is_evicted);
    check(redis, "STRLEN k", ":200000");
}
