//! Databases 1 to 15 are separate from each other and from database 0.

use super::*;

/// Starts a cluster with the unrestricted user `root`, and the user `web`, who has all rights on the prefix `web/`.
/// Returns a connection of each.
pub(super) fn start_with_users() -> (Store, [Raw; 2]) {
    let store = Store::start();
    store.set_users(&[user("root", "read,write,admin"), user("web", "read,write,admin web/")]);
    let connections = ["root", "web"].map(|name| store.login(name));
    (store, connections)
}

#[test]
#[ignore = "tests/run simulations"]
fn listings_cover_one_database_across_daemons_splits_and_restarts() {
    let store = Settings { is_durable: true, ..Settings::default() }.start();
    let mut clients = [0, 1, 2].map(|daemon| store.raw(daemon));
    // The names of database 0 sort both before and after the stored keys of the other databases.
    let names = |database| -> Vec<String> {
        ["a", "~"].iter().flat_map(|start| (10..60).map(move |n| format!("{start}{database}-{n}"))).collect()
    };
    for database in 0..16 {
        let pairs = names(database).join(" v ");
        assert_eq!(clients[0].pipeline(&format!("SELECT {database}; MSET {pairs} v")), "+OK; +OK");
    }
    assert!(clients[0].ask(&["SCRIPT", "LOAD", "return 1"]).starts_with("$40"));
    for database in [4, 0, 15] {
        for redis in &mut clients {
            assert_eq!(redis.pipeline(&format!("SELECT {database}; DBSIZE")), "+OK; :100");
        }
        let mut pages = 0;
        let found = scan(|cursor| {
            pages += 1;
            if (database, pages) == (4, 3) {
                store.split(1);
            }
            clients[pages % 3].call(&["SCAN", cursor])
        });
        assert_eq!(found, names(database));
        let random = [(); 20].map(|()| clients[0].call(&["RANDOMKEY"]).body);
        assert!(random.iter().all(|key| found.contains(key)) && random.iter().any(|key| *key != random[0]));
    }
    assert_eq!(
        clients[0].pipeline("FLUSHDB; RESET; FLUSHDB; DBSIZE; RANDOMKEY"),
        "+OK; +RESET; +OK; :0; $-1"
    );

    store.restart_all();
    let mut redis = store.raw(1);
    assert_eq!(redis.pipeline("SELECT 15; DBSIZE; SELECT 4; DBSIZE; FLUSHALL"), "+OK; :0; +OK; :100; +OK");
    let is_script = |(key, _): &(String, bool)| key.starts_with("{haystack}.script.");
    store.until(
        "only the script and its index to remain",
        || matches!(&store.stored_keys()[..], [first, second] if is_script(first) && is_script(second)),
    );
}

#[test]
fn prefixes_of_a_user_apply_in_every_database() {
    let (_store, [mut root, mut web]) = start_with_users();
    assert_eq!(root.pipeline("MSET web/a 0 b 0; SELECT 1; MSET web/c 1 d 1"), "+OK; +OK; +OK");
    assert_eq!(web.pipeline("SELECT 1; DBSIZE; KEYS *; RANDOMKEY"), "+OK; :1; *1 $5 web/c; $5 web/c");
    for command in ["GET d", "MOVE d 2", "COPY web/c b DB 0", "MEMORY USAGE d", "OBJECT ENCODING d"] {
        assert!(web.pipeline(command).starts_with("-NOPERM"), "{command}");
    }
    assert_eq!(web.pipeline("COPY web/c web/c DB 9; FLUSHALL"), ":1; +OK");
    assert_eq!(root.pipeline("KEYS *; SELECT 9; DBSIZE; SELECT 0; KEYS *"), "*1 $1 d; +OK; :0; +OK; *1 $1 b");
    assert_eq!(
        web.pipeline("SET web/e 1; MULTI; FLUSHALL; DBSIZE; EXEC"),
        "+OK; +OK; +QUEUED; +QUEUED; *2 +OK :0"
    );
    assert_eq!(root.pipeline("KEYS *; SELECT 1; KEYS *; SELECT 0"), "*1 $1 b; +OK; *1 $1 d; +OK");
    assert!(root.pipeline("GET {haystack.db01.fa}d").contains("reserved"));
    assert_eq!(root.pipeline("KEYS {haystack.db01.fa}*"), "*0");
    assert!(root.pipeline("SWAPDB 0 1").contains("use MOVE"));
}

#[test]
fn transaction_that_fails_keeps_the_selected_database() {
    let store = Store::start();
    let mut redis = store.raw(0);
    assert_eq!(redis.pipeline("SELECT 2; MULTI; SELECT 3"), "+OK; +OK; +QUEUED");
    assert_eq!(redis.ask(&["SETRANGE", "k", "100000000", "x"]), "+QUEUED");
    assert!(redis.pipeline("EXEC").starts_with("-ERR"));
    assert!(redis.pipeline("CLIENT INFO").contains(" db=2 "));
}
