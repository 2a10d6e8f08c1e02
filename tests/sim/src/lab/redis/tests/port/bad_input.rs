//! Bad input gets a clear error, and costs other clients nothing.

use super::*;

/// Runs `abuse` against the first daemon. Then checks that other clients are still served, that no leader has changed,
/// and that the abuser's memory is free again.
fn survives(abuse: impl FnOnce(&Store)) {
    let store = Store::start();
    let mut bystander = store.raw(0);
    assert_eq!(bystander.ask(&["INCR", "bystander"]), ":1");
    let before = TAGS.map(|tag| store.leader(tag));
    abuse(&store);
    assert_eq!(bystander.ask(&["INCR", "bystander"]), ":2");
    assert_eq!(TAGS.map(|tag| store.leader(tag)), before);
    store.until("the buffers to be freed", || store.metric(0, "buffered_bytes") < 64 << 10);
    (0..3).for_each(|daemon| assert_eq!(store.raw(daemon).ask(&["GET", "bystander"]), "$1 2"));
}

#[test]
fn malformed_requests_get_one_error_and_end_their_connection() {
    let cases: [(&[u8], &str); 12] = [
        (b"*x\r\n", "invalid multibulk length"),
        (b"*99999999999\r\n", "invalid multibulk length"),
        (&[b'*'; 100_000], "invalid multibulk length"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n$99999999999\r\n", "invalid bulk length"),
        (b"*1\r\n*1\r\n", "expected '$', got '*'"),
        (b"*1\r\n$1\r\nPING\r\n", "longer than announced"),
        (b"GET \"key\r\n", "unbalanced quotes"),
        (&[b'x'; 100_000], "too big inline request"),
        (b"\x16\x03\x01\x02\x00", "does not use TLS"),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", "not an HTTP server"),
        (b"POST /x HTTP/1.1\r\nContent-Length: 16\r\n\r\n", "not an HTTP server"),
    ];
    survives(|store| {
        for (request, expected) in cases {
            let mut redis = store.raw(0);
            redis.send(&[request, b"INCR bystander\r\n"].concat());
            let error = redis.next().unwrap().line;
            assert!(error.starts_with('-') && error.contains(expected) && error.len() < 5000, "{error:.300}");
            assert!(redis.next().is_none(), "{expected}");
        }
    });
}

#[test]
fn a_client_that_never_reads_is_disconnected() {
    survives(|store| {
        let mut redis = store.raw(0);
        let key = "k".repeat(1000);
        assert_eq!(redis.ask(&["SET", &key, &"x".repeat(100_000)]), "+OK");
        let requests = encode(&["GET", &key]).repeat(8192);
        store.until("the connection to end", || {
            assert!(store.metric(0, "buffered_bytes") < 256 << 20);
            !redis.send(&requests)
        });
    });
}
