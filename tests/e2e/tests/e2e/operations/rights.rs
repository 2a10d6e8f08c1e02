//! Access rights apply to every operation.

use haystack_client::{
    BlockingClient, ClientError, Condition, Error, Expect, KeyRing, LockOptions, Op, Refusal, Txn,
};
use haystack_e2e::operations::spread_keys;
use haystack_e2e::text;
use haystack_wire::keys::Rights;

use super::{HOUR, Node, TIMEOUT};

type Attempt<'a> = &'a dyn Fn(&BlockingClient) -> Option<ClientError>;

#[test]
fn each_operation_needs_exactly_its_rights() {
    let node = Node::start();
    let admin = node.connect();
    let [low, high] = &spread_keys("key", 2)[..] else { unreachable!() };
    let across = |first: Op, second: Op| Txn::new().then(first).then(second);
    // A transaction across partitions takes locks, so it needs `w` even to read.
    let attempts: [(&str, &str, Attempt); 20] = [
        ("ttl", "r", &|client| client.ttl(low).err()),
        ("list", "r", &|client| client.list("").find_map(Result::err)),
        ("watch", "r", &|client| client.watch(low).err()),
        ("watch_prefix", "r", &|client| client.watch_prefix("").err()),
        ("read", "r", &|client| client.txn(Txn::new().then(Op::get(low))).err()),
        ("read across", "rw", &|client| client.txn(across(Op::get(low), Op::get(high))).err()),
        ("put_with_ttl", "w", &|client| client.put_with_ttl(low, "2", HOUR).err()),
        ("expire", "w", &|client| client.expire(low, 2 * HOUR).err()),
        ("persist", "w", &|client| client.persist(high).err()),
        ("write across", "w", &|client| client.txn(across(Op::put(low, "2"), Op::delete(high))).err()),
        ("incr", "rw", &|client| client.incr(low, 1).err()),
        ("cas", "rw", &|client| client.cas(low, Expect::Absent, "2").err()),
        ("bound", "rw", &|client| {
            client.txn(Txn::new().when(Condition::at_least(low, 1)).then(Op::delete(low))).err()
        }),
        ("existence", "w", &|client| {
            client.txn(Txn::new().when(Condition::absent(low)).then(Op::put(low, "2"))).err()
        }),
        ("cas_with_ttl", "rw", &|client| client.cas_with_ttl(low, Expect::Absent, "2", HOUR).err()),
        ("read low, write high", "rw", &|client| client.txn(across(Op::get(low), Op::delete(high))).err()),
        ("write low, read high", "rw", &|client| client.txn(across(Op::delete(low), Op::get(high))).err()),
        ("condition", "rw", &|client| {
            client.txn(Txn::new().when(Condition::value(low, "1")).then(Op::delete(low))).err()
        }),
        ("delete_prefix", "rw", &|client| client.delete_prefix("key").err()),
        ("lock", "rw", &|client| client.lock("l", LockOptions::new()).and_then(|lock| lock.release()).err()),
    ];
    let state = || {
        let entries = admin.list("").map(Result::unwrap);
        entries.map(|entry| (text(&entry.key), entry.version, entry.ttl.is_some())).collect::<Vec<_>>()
    };
    let mut wrong = Vec::new();
    for letters in ["r", "w", "a", "rw"] {
        let key = node.cluster.client_key(Rights::from_letters(letters).unwrap());
        let options = node.cluster.client().keys(KeyRing::from_file_text(&key).unwrap());
        let client = BlockingClient::connect(options.timeout(TIMEOUT)).unwrap();
        for (name, needed, attempt) in attempts {
            admin.txn(across(Op::put(low, "1"), Op::put_with_ttl(high, "1", HOUR))).unwrap();
            let before = state();
            let expected = (!letters.contains(needed)).then(|| Error::Refused(Refusal::Forbidden).into());
            let error = attempt(&client);
            if error != expected || error.is_some() && state() != before {
                wrong.push(format!("{name} with `{letters}`: {error:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
