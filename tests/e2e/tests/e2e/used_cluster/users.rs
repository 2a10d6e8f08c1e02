//! Applications whose users are confined to a database or to a prefix.

use haystack_e2e::poll;

use super::Subject;
use super::contents::Contents;
use crate::redis_port::raw::{check, run};
use crate::redis_port::{Store, grants};

/// Each user's name, its grant and its data.
const USERS: [(&str, &str, Contents); 2] =
    [("shop", "--db=5", Contents::small(5, "shop/")), ("web", "--prefix=web/", Contents::small(0, "web/"))];
/// A key of database 0 that lies outside both grants.
const FOREIGN: &str = "stored/hash";

pub(super) struct User {
    name: &'static str,
    password: String,
    /// The key for native clients.
    key: String,
    pub(super) contents: Contents,
}

/// Adds the users, without their data.
pub(super) fn add(store: &Store) -> [User; 2] {
    let cluster_key = store.cluster.key_file().display().to_string();
    USERS.map(|(name, grant, contents)| {
        // Standard output comes first, and has only the secret.
        let secret = |args: &[&str]| store.cluster.order(args).lines().next().unwrap().to_owned();
        let password = secret(&["user", "add", name, grant]);
        let key = secret(&["key", "client", "--user", name, "--from", &cluster_key]);
        User { name, password, key, contents }
    })
}

/// Checks that every Redis port, which must require a login, lets each user use its own keys and no others.
pub(super) fn check_redis(Subject { store, users, .. }: &Subject) {
    for daemon in 0..store.ports.len() {
        for User { name, password, contents, .. } in users {
            let redis = &mut store.raw(daemon);
            poll("a daemon to know a user", || (redis.ask(&["AUTH", name, password]) == "+OK").then_some(()));
            let reply = run(redis, &format!("DEL {FOREIGN}"));
            assert!(reply.line.starts_with("-NOPERM"), "{name}: {reply}");
            contents.check(redis);
            check(redis, &format!("SET {name}/visit 1; DEL {name}/visit"), ":1");
        }
    }
}

/// Checks that the users' native keys are confined, and returns the reasons of the refusals.
pub(super) fn check_native(Subject { store, users, .. }: &Subject) -> [String; 2] {
    let [shop, web] = users.each_ref().map(|user| grants::connect(store, &user.key));
    web.put("web/visit", "1").unwrap();
    assert_eq!(web.get("web/visit").unwrap().unwrap().value, "1");
    [shop, web].map(|client| grants::denial(client.get(FOREIGN)))
}
