//! Key files that differ between hosts, and commands that run while theirs is replaced.

use std::os::unix::fs::PermissionsExt as _;

use super::*;

impl Hosts {
    fn write_key(&self, file: &str, text: &str) {
        self.write(file, text);
        fs::set_permissions(self.path(file), fs::Permissions::from_mode(0o600)).unwrap();
    }

    /// Writes a client key that derives from the second host's primary key.
    fn issue_key(&self, file: &str) {
        self.write_key(file, &self.local("haystackctl key client --from n2/cluster.key --rights rw"));
    }

    /// Whether a daemon answers a client with this key. A refusal is silent, so only an answer is certain.
    fn accepts_key(&self, name: &str, file: &str) -> bool {
        let mut command = haystack_e2e::ctl_command(&self.cluster.address(name), &["status", "--timeout=1s"]);
        command.arg("--key-file").arg(self.path(file)).output().unwrap().status.code() < Some(2)
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn a_host_with_other_keys_is_reported_until_its_key_file_is_equal() {
    let hosts = Hosts::start();
    hosts.write_key("new.key", &hosts.local("haystackctl key new"));
    hosts.local("haystackctl key add new.key --ring n1/cluster.key");
    hosts.reload("n1");
    hosts.until_advised("n1", "accepts other cluster keys", &["the same keys in `key_file`", "reload"]);
    poll("the new key", || hosts.accepts_key("n1", "new.key").then_some(()));
    assert!(!hosts.accepts_key("n2", "new.key"));
    hosts.write("n1/cluster.key", &hosts.read("n2/cluster.key"));
    hosts.reload("n1");
    hosts.until_cured();
}

#[test]
#[ignore = "tests/run e2e"]
fn a_key_file_with_a_retired_key_is_reported_until_it_is_replaced() {
    let hosts = Hosts::start();
    hosts.ctl("key rotate --yes");
    hosts.write_key("new.key", &hosts.local("haystackctl key new"));
    hosts.local("haystackctl key add new.key --ring n1/cluster.key");
    hosts.reload("n1");
    hosts.until_advised("n1", "ignores its key file", &["the current one from another host", "reload it"]);
    assert!(!hosts.accepts_key("n1", "new.key"));
    hosts.write("n1/cluster.key", &hosts.read("n2/cluster.key"));
    hosts.reload("n1");
    hosts.until_cured();
}

#[test]
#[ignore = "tests/run e2e"]
fn running_commands_follow_their_key_file_and_say_when_it_is_outdated() {
    let hosts = Hosts::start();
    hosts.issue_key("client.key");
    hosts.issue_key("late.key");
    let watch = spawn(&mut hosts.command("client.key", "watch config"));
    // A watch reports lost contact only after its timeout, so this one must be shorter than the test's.
    let late = spawn(&mut hosts.command("late.key", "watch config --timeout 30"));
    let events = spawn(&mut hosts.command("late.key", "events --follow"));
    let lock = spawn(hosts.command("client.key", "lock leader --ttl 2min -- sh -c").arg("echo held; read _"));
    watch.logs_until("watching");
    late.logs_until("watching");
    events.logs_until("events seen by");
    lock.until("held");
    let put = |value: &str| {
        hosts.ctl(&format!("put config {value}"));
        assert_eq!(watch.out.next(), format!("put\tconfig\t{value}"));
    };

    // Neither an empty file nor a key that the cluster does not know replaces a working one.
    for (text, value) in [(String::new(), "1"), (hosts.local("haystackctl key new"), "2")] {
        hosts.write("client.key", &text);
        assert!(!hosts.accepts_key("n1", "client.key"));
        put(value);
    }
    hosts.ctl("key rotate --yes --keep-old");
    hosts.issue_key("client.key");
    hosts.ctl("key rotate --yes");
    put("3");

    for command in [&late, &events] {
        command.logs_until("put a new key");
    }
    hosts.issue_key("late.key");
    assert_eq!(late.until("\t3").len(), 3);
    events.logs_until("continuing with events");

    // The lock would outlast this test, so it is free only if its holder has released it under the new key.
    assert_eq!(
        hosts.command("client.key", "lock leader --no-wait -- true").output().unwrap().status.code(),
        Some(1)
    );
    lock.signal(rustix::process::Signal::TERM);
    let (_, _, said) = lock.end();
    assert!(!said.contains("warning"), "{said}");
    hosts.ctl("lock leader --no-wait -- true");
}
