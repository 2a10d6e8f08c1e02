//! The password of `resp_password_file` is stored only as a salted hash.

use std::fs;
use std::path::Path;

use haystack_e2e::{poll, text};
use haystack_wire::message::shared::{SHARED_FILE, SharedConfig};

use super::{NAMES, Store};

const PASSWORD: &str = "hunter2";
const SHA_256: &str = "f52fbd32b2b3b86ff88ef6c490628285f482af15ddcb29541f94bcf526a3f6c7";

fn start(password_file: &Path) -> Store {
    Store::start(&["--resp-password-file", password_file.to_str().unwrap()])
}

fn assert_only_salted(path: &Path) {
    if path.is_dir() {
        return fs::read_dir(path).unwrap().for_each(|entry| assert_only_salted(&entry.unwrap().path()));
    }
    // A running daemon may have deleted the file.
    let contents = text(&fs::read(path).unwrap_or_default());
    assert!(!contents.contains(PASSWORD) && !contents.contains(SHA_256), "{}", path.display());
}

#[test]
fn edit_of_the_user_stores_a_salted_hash_and_keeps_its_connections() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, PASSWORD).unwrap();
    let store = start(file.path());
    let cluster = &store.cluster;
    let mut clients = [0, 1, 2].map(|daemon| store.raw(daemon));
    assert!(clients.iter_mut().all(|redis| redis.pipeline("AUTH hunter2; MULTI") == "+OK; +OK"));
    let default = || cluster.ask(&["user", "list"])["users"][0].take();
    let has_connections = |counts: &[u64]| {
        cluster
            .poll_json(&["user", "list"], |list| list["users"][0]["connections"] == serde_json::json!(counts))
    };
    has_connections(&[3]);

    cluster.order(&["user", "passwd", "default"]);
    assert!(clients.iter_mut().all(|redis| redis.ask(&["EXEC"]) == "*0"));
    has_connections(&[3, 0]);
    assert_eq!(default()["ignores_file"], false);
    for (daemon, name) in NAMES.into_iter().enumerate() {
        assert_eq!(store.raw(daemon).ask(&["AUTH", PASSWORD]), "+OK");
        let stored = SharedConfig::from_file(&fs::read(cluster.state_dir(name).join(SHARED_FILE)).unwrap());
        assert!(stored.unwrap().users[0].user.hashes[0].starts_with("pbkdf2-sha256:"));
        assert_only_salted(&cluster.state_dir(name));
    }

    cluster.order(&["user", "revoke", "default"]);
    assert!(clients.iter_mut().all(|redis| redis.next().unwrap().line.contains("revoked")));
    assert!(store.raw(1).ask(&["AUTH", PASSWORD]).starts_with("-WRONGPASS"));

    fs::write(&file, "changed in vain").unwrap();
    cluster.signal("n1", "HUP");
    cluster.poll_json(&["status"], |status| status.to_string().contains("ignores what its files say"));
}

#[test]
fn backup_has_a_salted_hash_with_which_a_new_cluster_accepts_the_password() {
    let [config, backups] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let settings = config.path().join("backup.conf");
    fs::write(&settings, format!("dir = {:?}", backups.path())).unwrap();
    fs::write(config.path().join("haystackd.toml"), "resp_password_file = 'secret'").unwrap();
    fs::write(config.path().join("secret"), PASSWORD).unwrap();
    fs::write(config.path().join("password"), "of another program").unwrap();
    let old = start(&config.path().join("secret"));
    old.cluster.order(&["put", "session", "alice"]);
    old.cluster.order(&["user", "rights", "default", "--rights", "read"]);
    old.cluster.order(&["backup", "--scheduled", "--force", settings.to_str().unwrap()]);
    drop(old);
    assert_only_salted(backups.path());

    let backup = fs::read_dir(&backups).unwrap().next().unwrap().unwrap().path();
    assert_eq!(fs::read_to_string(backup.join("config/password")).unwrap(), "of another program");
    let file = backup.join("config/secret");
    let new = start(&file);
    assert_eq!(new.raw(0).ask(&["AUTH", PASSWORD]), "+OK");
    assert!(new.raw(0).ask(&["AUTH", fs::read_to_string(file).unwrap().trim()]).starts_with("-WRONGPASS"));
    drop(new);

    // A restore keeps the user's rights, but does not bring back a password that was replaced.
    fs::write(config.path().join("secret"), "replaced").unwrap();
    let new = start(&config.path().join("secret"));
    new.cluster.order(&["restore", backup.to_str().unwrap()]);
    poll("the restored rights", || {
        let replies = new.raw(0).pipeline("AUTH replaced; SET k v");
        replies.starts_with("+OK; -NOPERM").then_some(())
    });
    assert!(new.raw(0).ask(&["AUTH", PASSWORD]).starts_with("-WRONGPASS"));
}

#[test]
fn a_password_that_is_changed_in_vain_before_a_restart_is_reported() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, PASSWORD).unwrap();
    let mut store = start(file.path());
    store.cluster.order(&["user", "rights", "default", "--rights", "read"]);
    store.cluster.stop("n1");
    fs::write(&file, "changed in vain").unwrap();
    store.cluster.start("n1");
    store.cluster.poll_json(&["status"], |status| status.to_string().contains("ignores what its files say"));
}
