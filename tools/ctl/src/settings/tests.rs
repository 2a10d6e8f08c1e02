use std::collections::BTreeMap;

use haystack_status::json::to_value;
use serde_json::json;

use super::*;
use crate::failure::Exit;

fn shown(name: &str, text: &str) -> Result<String, String> {
    let setting = find(name).unwrap();
    setting.parse(text).map(|value| setting.format(&value)).map_err(|failure| failure.message)
}

#[test]
fn every_setting_is_stored_in_its_own_field_and_shown_as_it_was_set() {
    let text = "min_replicas_for_writes = 2\nrepair_after = 90s\nmax_concurrent_repairs = 3\nsnapshot_rate = 10MiB/s\n\
                pause_repairs = yes\nauto_split = yes\npartition_size = 3GiB\nread_lease = 300ms\nmemory_limit = 5GiB\n\
                auto_finalize = no\nbackup_every = never\nbackup_at = 04:30:15\nbackup_copy = no\nbackup_isolation = no\n\
                preferred_zones = west,east 2\n";
    let mut records = Records::default();
    let mut skipped = String::new();
    for (setting, value) in parse_lines(&format!("later = 1\n{text}"), |name| skipped += name).unwrap() {
        assert_ne!(value, setting.initial(), "{}", setting.name);
        let zones = value.zones().to_vec();
        let value = value.number();
        match setting.home {
            Home::PreferredZones => records.zones = zones,
            Home::Map { set, .. } => set(&mut records.map, value),
            Home::Mode { change, .. } => records.mode = records.mode.with(change(value)),
            Home::MemoryLimit => records.shared.memory_limit = value,
            Home::Named => records.named.push((setting.name.to_owned(), value.unwrap())),
        }
    }
    assert_eq!((&*records.to_text(), &*skipped), (text, "later"));
    let initial = parse_lines(&Records::default().to_text(), |name| panic!("{name}")).unwrap();
    assert!(initial.len() == ALL.len() && initial.iter().all(|(setting, value)| *value == setting.initial()));
}

#[test]
fn a_lease_is_a_switch_or_a_duration() {
    for (text, expected) in [("on", "400ms"), ("OFF", "off"), ("0", "off"), ("0.2s", "200ms"), ("1000", "1s")]
    {
        assert_eq!(shown("read_lease", text).unwrap(), expected);
    }
}

#[test]
fn an_invalid_value_error_states_the_valid_values() {
    for (name, texts, valid) in [
        ("min_replicas_for_writes", &["0", "10", "default"][..], "from 1 to 9"),
        ("max_concurrent_repairs", &["many"], "from 1 to 1025"),
        ("repair_after", &["soon", "999ms"], "at least 1s, or `default`"),
        ("snapshot_rate", &["fast", "50", "0", "1023KiB"], "at least 1MiB/s, or `unlimited`"),
        ("pause_repairs", &["maybe"], "`yes`"),
        ("partition_size", &["512"], "at least 1MiB"),
        ("read_lease", &["1", "199ms", "1001", "70s", "soon", ""], "200ms to 1000ms"),
        ("backup_every", &["5min", "24", "31d"], "1h to 30d"),
        ("preferred_zones", &["", "a,,b", "a, a", "a\nb"], "different zones"),
        ("backup_at", &["3pm", "24:00"], "such as 03:00"),
        ("memory_limit", &["512", "1025TiB"], "from 1MiB to 1024TiB"),
    ] {
        for text in texts {
            let message = shown(name, text).unwrap_err();
            assert!(message.starts_with(name) && message.contains(valid), "{message}");
        }
    }
}

#[test]
fn an_unknown_setting_error_suggests_a_name_and_lists_all() {
    let failure = |name| find(name).err().unwrap();
    for (name, meant) in [("repair_after_ms", "repair_after"), ("snapshotrate", "snapshot_rate")] {
        let message = failure(name).message;
        assert!(
            message.contains(&format!("Did you mean `{meant}`?")) && message.contains("pause_repairs"),
            "{message}"
        );
    }
    assert!(failure("partitions").message.contains("config set auto_split yes"));
    assert_eq!(failure("colour").exit, Exit::Usage);
}

#[test]
fn settings_json_has_the_documented_shape() {
    let fields: BTreeMap<_, _> = Records::default().values().map(|(it, value)| it.to_json(&value)).collect();
    assert_eq!(
        to_value(&fields),
        json!({
            "min_replicas_for_writes": 1, "repair_after_ms": null, "max_concurrent_repairs": 8,
            "snapshot_rate": 0, "pause_repairs": false, "auto_split": false, "partition_size": null,
            "read_lease_ms": null, "memory_limit": null, "auto_finalize": null,
            "backup_every_ms": null, "backup_at_ms": null,
            "backup_copy": null, "backup_isolation": null, "preferred_zones": null
        })
    );
}
