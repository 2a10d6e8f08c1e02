//! A new host gets the storage mode of its cluster.

use std::fs;

use serde_json::Value;

use super::Hosts;

const CONFIG: &str = "a/haystackd.toml";
const BUNDLE: &str = "a/cluster.bundle";

/// The version of the bundle in `a`, and the value of `durable` on a host that is installed from it.
fn installed(hosts: &Hosts) -> (Option<u64>, Option<bool>) {
    hosts.succeeds("install a/cluster.bundle --dir b");
    let config: toml::Table = hosts.read("b/haystackd.toml").parse().unwrap();
    fs::remove_dir_all(hosts.0.path().join("b")).unwrap();
    let bundle: Value = serde_json::from_str(&hosts.read(BUNDLE)).unwrap();
    (bundle["version"].as_u64(), config.get("durable").and_then(toml::Value::as_bool))
}

#[test]
fn a_bundle_keeps_the_mode_of_its_config() {
    for (flag, added, expected) in [
        ("", "", (Some(2), None)),
        ("", "durable = true\n", (Some(2), Some(true))),
        (" --in-memory", "", (Some(2), Some(false))),
        (" --in-memory", "durable = true\n", (Some(2), Some(true))),
    ] {
        let hosts = Hosts::new();
        hosts.succeeds(&format!("init --redis 127.0.0.1 --dir a{flag}"));
        hosts.write(CONFIG, &(hosts.read(CONFIG) + "state_dir = 'state'\n" + added));
        hosts.succeeds("bundle --dir a");
        assert_eq!(installed(&hosts), expected, "{flag} {added}");
    }
}

#[test]
fn a_bundle_of_the_first_version_without_the_key_means_memory_mode() {
    let hosts = Hosts::new();
    hosts.succeeds("init --redis 127.0.0.1 --dir a");
    let mut bundle: Value = serde_json::from_str(&hosts.read(BUNDLE)).unwrap();
    bundle["version"] = 1.into();
    hosts.write(BUNDLE, &bundle.to_string());
    assert_eq!(installed(&hosts), (Some(1), Some(false)));
}

#[test]
fn a_config_without_the_key_is_bundled_with_the_mode_of_its_node_or_else_of_its_init() {
    for (flag, id, expected) in [
        (" --in-memory", None, Some(false)),
        (" --in-memory", Some(b"0123456789abdisk"), None),
        ("", Some(b"0123456789abcdef"), Some(false)),
    ] {
        let hosts = Hosts::new();
        hosts.succeeds(&format!("init --redis 127.0.0.1 --dir a{flag}"));
        hosts.write(CONFIG, &(hosts.read(CONFIG).replace("durable = false\n", "") + "state_dir = '.'\n"));
        if let Some(id) = id {
            // The start of an identity file: its magic, a name, one ID, and no grant.
            fs::write(hosts.0.path().join("a/life"), [&b"haystack-life-1\n\x01n\x01"[..], id, &[0]].concat())
                .unwrap();
        }
        hosts.succeeds("bundle --dir a");
        assert_eq!(installed(&hosts).1, expected, "{flag} {id:?}");
    }
}
