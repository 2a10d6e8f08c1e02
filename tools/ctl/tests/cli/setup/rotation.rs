//! Replaces the certificate authority, and updates hosts from a newer bundle.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use super::Hosts;

const UPDATE: &str = "install a/cluster.bundle --replace";

fn two_hosts() -> Hosts {
    let hosts = Hosts::new();
    hosts.succeeds("init --redis 127.0.0.1 --dir a");
    hosts.write("a/haystackd.toml", &(hosts.read("a/haystackd.toml") + "state_dir = 'state'\n"));
    hosts.succeeds("bundle --dir a");
    hosts.succeeds("install a/cluster.bundle --announce n2.example --zone west --dir b");
    hosts
}

#[test]
fn a_client_that_trusts_both_authorities_accepts_every_host_at_every_step() {
    let hosts = two_hosts();
    hosts.succeeds("install a/cluster.bundle --dir down");
    let old = hosts.files("a");
    hosts.succeeds("authority add --dir a");
    let both = hosts.read("a/ca.crt");
    for step in ["add", "use", "retire"] {
        for (command, dir) in [(&*format!("authority {step}"), "a"), (UPDATE, "b")] {
            hosts.succeeds(&format!("{command} --dir {dir}"));
            let done = hosts.files(dir);
            hosts.succeeds(&format!("{command} --dir {dir}"));
            assert_eq!(hosts.files(dir), done, "{command}");
            assert!(hosts.trusts(&both, "a", "localhost") && hosts.trusts(&both, "b", "n2.example"));
            assert_eq!(hosts.trusts(&old["ca.crt"], dir, "localhost"), step == "add");
        }
        // Renewals and new hosts follow the step.
        hosts.succeeds("certificate --dir b");
        hosts.succeeds(&format!("install a/cluster.bundle --dir {step}"));
        for dir in ["b", step] {
            assert_eq!(hosts.trusts(&old["ca.crt"], dir, "localhost"), step == "add");
        }
    }
    assert!(!hosts.accepts("down", "localhost"));
    hosts.succeeds(&format!("{UPDATE} --dir down"));
    for dir in ["a", "b", "down"] {
        assert!(hosts.accepts(dir, "localhost"));
        let all: String = hosts.files(dir).into_values().collect();
        for name in ["ca.key", "redis.pem"] {
            assert!(!all.contains(old[name].lines().nth_back(2).unwrap()), "{dir} has the old {name}");
        }
    }
}

#[test]
fn each_step_after_a_leak_prints_only_its_result_and_the_next_step() {
    const IDENTITY_OF_MEMBER: &[u8] =
        include_bytes!("../../../../../daemon/core/tests/golden/format-1-level-8/life");
    let hosts = two_hosts();
    // Without systemd, the commands cannot reload the daemons.
    let lines = |args: &str| {
        let (status, out, error) = hosts.run(args);
        assert_eq!(status, 0, "{args}: {error}");
        Vec::from_iter((out + &error).lines().filter(|line| !line.contains("SIGHUP")).map(str::to_owned))
    };
    let update = format!("{UPDATE} --dir b");
    assert!(lines(&update)[1].starts_with("If the daemon is stopped"), "the host has yet to join");
    fs::create_dir(hosts.0.path().join("b/state")).unwrap();
    fs::write(hosts.0.path().join("b/state/life"), IDENTITY_OF_MEMBER).unwrap();
    hosts.write("leaked.key", &hosts.read("a/cluster.key"));
    hosts.write("fresh.key", &hosts.run("key new").1);
    for key in ["leaked.key", "fresh.key"] {
        fs::set_permissions(hosts.0.path().join(key), fs::Permissions::from_mode(0o600)).unwrap();
    }
    for (step, next) in [
        ("key add fresh.key --ring a/cluster.key", "before the next step"),
        ("key use fresh.key --ring a/cluster.key", "before the next step"),
        ("key remove leaked.key --ring a/cluster.key", "the old key works until"),
        ("authority add --dir a", "haystackctl authority use"),
        ("authority use --dir a", "haystackctl authority retire"),
        ("authority retire --dir a", "every application the new ca.crt"),
    ] {
        let said = lines(step);
        assert!(said.len() == 2 && said[1].contains(next), "{step}: {said:?}");
        assert_eq!(lines("bundle --dir a"), ["wrote cluster.bundle in a"]);
        let said = lines(&update);
        assert!(
            said.len() == 2 && said.iter().any(|line| line.contains("the former files are in b/replaced/")),
            "{step}: {said:?}"
        );
    }

    // The daemon of a member that has missed a rotation may be stopped.
    hosts.write("a/cluster.key", &hosts.run("key new").1);
    hosts.succeeds("bundle --dir a");
    assert!(lines(&format!("{update} --keep-data"))[1].starts_with("If the daemon is stopped"));
}

#[test]
fn a_step_that_was_interrupted_after_any_file_is_completed() {
    let order = ["ca.key", "redis.pem", "ca.crt", "cluster.bundle"];
    for written in 1..order.len() {
        let hosts = two_hosts();
        for step in ["add", "use", "retire"] {
            let before = hosts.files("a");
            hosts.succeeds(&format!("authority {step} --dir a"));
            let key = hosts.read("a/ca.key");
            for name in &order[written..] {
                hosts.write(&format!("a/{name}"), &before[*name]);
            }
            hosts.succeeds("refresh --dir a");
            assert!(hosts.accepts("a", "localhost") && hosts.read("a/cluster.bundle").contains("ca.key"));
            hosts.succeeds(&format!("authority {step} --dir a"));
            hosts.succeeds(&format!("{UPDATE} --dir b"));
            assert_eq!(hosts.read("b/ca.key"), key);
            assert!(hosts.accepts("a", "localhost") && hosts.accepts("b", "n2.example"));
        }
        assert_eq!(hosts.read("b/ca.crt").matches("BEGIN").count(), 1);
    }
}

#[test]
fn a_step_out_of_order_changes_nothing_and_names_the_next_one() {
    let hosts = two_hosts();
    for (wrong, next) in [("use", "add"), ("retire", "use"), ("add", "retire")] {
        let before = hosts.files("a");
        let (status, _, said) = hosts.run(&format!("authority {wrong} --dir a"));
        assert!(status != 0 && said.contains(&format!("authority {next}`")), "{said}");
        assert_eq!(hosts.files("a"), before);
        hosts.succeeds(&format!("authority {next} --dir a"));
    }
    hosts.write("a/ca.key", &hosts.read("b/ca.key"));
    hosts.refuses("a", "authority add", "not the pair");
}

#[test]
fn a_host_with_an_outdated_bundle_takes_the_current_one_in_one_step() {
    let hosts = two_hosts();
    let old_key = hosts.read("b/cluster.key");
    hosts.write("a/cluster.key", &hosts.run("key new").1);
    hosts.write("a/users", "# All revoked.\n");
    hosts
        .write("a/haystackd.toml", &hosts.read("a/haystackd.toml").replace("\"127.0.0.1\"", "\"127.0.0.2\""));
    for command in [
        "certificate --tls-name redis.example",
        "authority add",
        "authority use",
        "authority retire",
        "refresh",
    ] {
        hosts.succeeds(&format!("{command} --dir a"));
    }
    hosts.refuses("b", "install a/cluster.bundle", "with --replace");
    hosts.succeeds(&format!("{UPDATE} --dir b"));
    for name in ["cluster.key", "admin.key", "users", "ca.crt", "ca.key", "redis.names"] {
        assert_eq!(hosts.files("a")[name], hosts.files("b")[name], "{name}");
    }
    assert!(hosts.accepts("b", "n2.example") && hosts.accepts("b", "redis.example"));
    let config = hosts.read("b/haystackd.toml");
    assert!(config.contains("127.0.0.2") && config.contains("n2.example"), "{config}");
    assert_eq!(hosts.site("b/haystackd.toml")[0], "west");
    let kept = fs::read_dir(hosts.0.path().join("b/replaced")).unwrap().next().unwrap().unwrap();
    assert_eq!(fs::read_to_string(kept.path().join("cluster.key")).unwrap(), old_key);
}

#[test]
fn a_supplied_certificate_and_a_linked_file_are_not_replaced() {
    let hosts = two_hosts();
    hosts.own_certificate("own", "n2.example", 4000);
    hosts.succeeds("certificate --tls-cert own.crt --tls-key own.key --dir b");
    hosts.refuses("b", "authority add", "--tls-cert");
    let served = hosts.read("b/redis.pem");
    hosts.succeeds("authority add --dir a");
    hosts.succeeds("authority use --dir a");
    hosts.succeeds(&format!("{UPDATE} --dir b"));
    assert_eq!(hosts.read("b/redis.pem"), served);

    hosts.succeeds("authority retire --dir a");
    let path = hosts.0.path().join("b/ca.crt");
    fs::rename(&path, hosts.0.path().join("managed")).unwrap();
    std::os::unix::fs::symlink("../managed", path).unwrap();
    hosts.refuses("b", UPDATE, "symbolic link");

    hosts.own_certificate("first", "127.0.0.1", 4000);
    hosts.succeeds("certificate --tls-cert first.crt --tls-key first.key --dir a");
    hosts.succeeds("bundle --dir a");
    hosts.succeeds(&format!("{UPDATE} --dir b"));
    assert_eq!(hosts.read("b/redis.pem"), served);
}
