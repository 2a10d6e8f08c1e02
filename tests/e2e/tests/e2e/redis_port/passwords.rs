//! Chosen passwords, from `haystackd user` to a login. The gateway's unit tests cover the order of concurrent logins.

use std::fs;

use haystack_e2e::process::haystackd;
use haystack_e2e::{feed, metrics, poll, ports, text};
use tempfile::TempDir;

use super::raw::{self, Raw};
use super::{Store, reserve_address};

fn users_file() -> (TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users").display().to_string();
    (dir, file)
}

/// Runs `haystackd user` with this input, and returns its exit status, standard output and standard error.
fn user(file: &str, words: &str, input: &str) -> (i32, String, String) {
    let output = feed(haystackd(&["user"]).args(words.split(' ')).args(["--file", file]), input.as_bytes());
    (output.status.code().unwrap(), text(&output.stdout), text(&output.stderr))
}

#[test]
#[ignore = "tests/run e2e"]
fn password_costs_one_hash_for_all_threads_and_ports_and_can_be_replaced() {
    let (_dir, file) = users_file();
    let (code, out, error) = user(&file, "add web --prefix web/ --password-file -", "hunter2\r\n");
    assert!(code == 0 && out.is_empty() && error.contains("chmod 640"), "{error}");
    assert!(!fs::read_to_string(&file).unwrap().contains("hunter2"));
    let cluster_port = reserve_address();
    let sentinel_port = reserve_address();
    let http = ports::address();
    let store = Store::start_with(3, &["--resp-users", &file], |cluster| {
        cluster.add_flags("n1", &["--resp-threads", "3", "--metrics", &http]);
        cluster.add_flags("n1", &["--resp-cluster", &cluster_port.to_string()]);
        cluster
            .add_flags("n1", &["--resp-sentinel", &sentinel_port.to_string(), "--resp-sentinel-auth=true"]);
    });
    let hashes =
        || metrics::value(&metrics::get(&http, "/metrics").1, "haystack_resp_password_hashes_total", "");

    let addresses = [store.ports[0], store.ports[0], cluster_port, sentinel_port].repeat(50);
    let mut clients: Vec<Raw> = addresses.into_iter().map(raw::open).collect();
    assert!(clients.iter_mut().all(|redis| redis.send(b"AUTH web hunter2\r\nPING\r\n")));
    for redis in &mut clients {
        assert_eq!([(); 2].map(|()| redis.next().unwrap().line), ["+OK", "+PONG"]);
    }
    assert_eq!(store.raw(0).pipeline("AUTH web hunter2; INCR web/a; INCR web/a"), "+OK; :1; :2");
    assert_eq!(hashes(), 1.0);
    assert_eq!(store.raw(0).ask(&["AUTH", "web", "wrong"]), store.raw(0).ask(&["AUTH", "nobody", "hunter2"]));
    assert_eq!(hashes(), 3.0);

    assert_eq!(user(&file, "passwd web", "swordfish").0, 0);
    store.cluster.signal("n1", "HUP");
    assert!(clients.iter_mut().all(|redis| redis.next().unwrap().line.contains("revoked")));
    assert!(store.raw(0).ask(&["AUTH", "web", "hunter2"]).starts_with("-WRONGPASS"));
    let mut redis = store.raw(0);
    assert!(redis.pipeline("HELLO 3 AUTH web swordfish; INCR web/a; GET other").contains("; :3; -NOPERM"));

    let token = user(&file, "passwd web --new-token", "").1;
    store.cluster.signal("n1", "HUP");
    assert!(redis.next().unwrap().line.contains("revoked"));
    assert_eq!(store.raw(0).ask(&["AUTH", "web", token.trim()]), "+OK");
    let log = store.cluster.log("n1");
    assert!(!log.contains("hunter2") && !log.contains("swordfish"), "{log}");
}

#[test]
fn misplaced_password_gets_the_remedy_and_is_not_repeated() {
    let (_dir, file) = users_file();
    let (code, _, said) = user(&file, "add web", "");
    assert!(code == 0 && said.contains("the token on standard output"), "{said}");
    let before = fs::read(&file).unwrap();
    for (words, remedy) in [
        ("add app --password hunter2", "--password-file FILE"),
        ("add app --password=hunter2", "--password-file FILE"),
        ("add app --password -hunter2", "--password-file FILE"),
        ("add app -phunter2", "--password-file FILE"),
        ("passwd web hunter2", "--password-file FILE"),
        ("add app --password-file hunter2", "no such file"),
        ("add app --password-file -", "empty"),
        ("add web", "user passwd web"),
        ("passwd app", "no user app"),
        ("passwd web --new-token --password-file -", "cannot be used with"),
    ] {
        let (code, out, error) = user(&file, words, "");
        assert!(
            code == 2 && out.is_empty() && error.contains(remedy) && !error.contains("hunter2"),
            "{words}: {error}"
        );
    }
    assert_eq!(fs::read(&file).unwrap(), before);
}

#[test]
fn a_repeated_passwd_says_how_to_replace_the_lost_token_while_the_old_one_works() {
    let (_dir, file) = users_file();
    let old = user(&file, "add web", "").1;
    let store = Store::start_with(1, &["--resp-users", &file], |_| {});
    let passwd = || store.cluster.ctl(&["user", "passwd", "web", "--timeout", "60"]);
    let lost = passwd();
    assert!(text(&lost.stderr).contains("the token on standard output"), "{lost:?}");
    store.cluster.until_logged("n1", "changed: user web");
    let refused = passwd();
    assert_eq!(refused.status.code(), Some(3));
    assert!(text(&refused.stderr).contains("`haystackctl user revoke --new web`"), "{refused:?}");

    store.cluster.order(&["user", "revoke", "--new", "web"]);
    let saved = tempfile::NamedTempFile::new().unwrap();
    let mut redirected = store.cluster.ctl_command(&["user", "passwd", "web", "--timeout", "60"]);
    let said = text(&redirected.stdout(saved.reopen().unwrap()).output().unwrap().stderr);
    assert!(said.contains("has a new password") && !said.contains("token"), "{said}");
    for token in [fs::read_to_string(saved.path()).unwrap(), old] {
        poll("a login", || (store.raw(0).ask(&["AUTH", "web", token.trim()]) == "+OK").then_some(()));
    }
    store.cluster.until_logged("n1", "cluster_addr: off");
}
