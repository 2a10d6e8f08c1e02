//! An expiry that is given as a date is returned exactly.

use haystack_e2e::poll;

use super::Store;

/// A time in the year 2100, in milliseconds.
const DATE: u64 = 4_102_444_800_123;

#[test]
fn dates_survive_other_writes_failovers_and_restarts() {
    let mut store = Store::start(&["--durable=true"]);
    // A daemon learns the feature level shortly after it has started.
    for daemon in 0..3 {
        let probe = format!("SET probe v PXAT {}; PEXPIRETIME probe", i64::MAX);
        poll("dates", || store.raw(daemon).pipeline(&probe).ends_with(&i64::MAX.to_string()).then_some(()));
    }
    let writes = [
        "SET a v PXAT @",
        "SET b v; PEXPIREAT b @; SET b 1 KEEPTTL; INCR b; APPEND b x",
        "SET c v; GETEX c PXAT @",
        "SET old v PXAT @; RENAME old d",
        "COPY a e",
        "HSET old f v; PEXPIREAT old @; HSET old g v; RENAME old f",
        "COPY f g; RENAME g {g}2; RENAME {g}2 g",
        "PFADD h x; PEXPIREAT h @; PFADD h y; PFCOUNT h; PFMERGE h none",
        r#"EVAL "return redis.call('set', 'i', 'v', 'pxat', redis.call('pexpiretime', 'a'))" 0"#,
        "SELECT 1; SET j v PXAT @; MOVE j 0",
    ];
    for (at, commands) in writes.into_iter().enumerate() {
        let replies = store.raw(at % 3).pipeline(&commands.replace('@', &DATE.to_string()));
        assert!(!replies.contains('-'), "{commands}: {replies}");
    }
    let keys = ('a'..='j').map(|key| format!("PEXPIRETIME {key}")).collect::<Vec<_>>().join("; ");
    let expected = vec![format!(":{DATE}"); writes.len()];
    let check = |store: &Store, daemon| {
        let mut redis = store.raw(daemon);
        let replies =
            poll("all leaders", || Some(redis.pipeline(&keys)).filter(|it| !it.contains("TRYAGAIN")));
        assert_eq!(replies, expected.join("; "));
        assert!(redis.pipeline(&format!("MULTI; {keys}; EXEC")).ends_with(&expected.join(" ")));
    };
    (0..3).for_each(|daemon| check(&store, daemon));
    store.lead("a", "n1");
    store.cluster.kill("n1");
    check(&store, 1);
    store.cluster.kill_all();
    store.cluster.start_all();
    check(&store, 0);

    let mut redis = store.raw(0);
    let later = DATE + 1;
    assert_eq!(
        redis.pipeline(&format!(
            "PEXPIREAT a {DATE} GT; PEXPIREAT a {DATE} LT; PEXPIREAT a {later} GT; PEXPIRETIME a"
        )),
        format!(":0; :0; :1; :{later}")
    );
    assert_eq!(redis.pipeline("EXPIREAT a 4102444801; PEXPIRETIME a"), ":1; :4102444801000");
    assert_eq!(redis.pipeline("PERSIST a; PEXPIRETIME a; SET b v; PEXPIRETIME b"), ":1; :-1; +OK; :-1");
    assert_eq!(redis.pipeline("EXPIRE c 900"), ":1");
    assert!(redis.pipeline("EXPIRETIME c")[1..].parse::<u64>().unwrap() < DATE / 1000);
}
