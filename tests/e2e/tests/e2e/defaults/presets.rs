//! `init`, the image and the chart run the daemon with its defaults.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use haystack_e2e::{binary, text};

/// The keys that describe one cluster or host: its names, addresses, files and layout. All others concern tuning or safety.
const PARTICULAR: &str = "name cluster listen advertise founders seeds zone host instance replicas key_file state_dir \
    storage_fork storage_moved caches metrics resp resp_cluster resp_sentinel resp_sentinel_names resp_announce \
    resp_users resp_password_file resp_tls_cert resp_tls_key config help";

/// Each departure from a default: its source, key, value and reason.
const DEPARTURES: &[(&str, &str, &str, &str)] = &[
    (
        "init",
        "memory_ceiling",
        "auto",
        "A host that `init` sets up is the store's, whereas another may be shared",
    ),
    ("init --in-memory", "durable", "false", "The operator has asked for it"),
    (
        "image",
        "insecure_resp_without_tls",
        "yes-i-know",
        "It replaces a Redis container, whose clients use no TLS",
    ),
    (
        "chart",
        "insecure_resp_without_tls",
        "{{ if not $tls }}yes-i-know{{ end }}",
        "Only without `tls.existingSecret`",
    ),
    (
        "chart",
        "rejoin_if_outdated",
        "true",
        "Nobody can run a command on the volume of a pod that keeps exiting",
    ),
];

/// The default of each tuning or safety key, according to the daemon's help. `None` if it names no default.
fn defaults() -> BTreeMap<String, Option<String>> {
    let help = text(&Command::new(binary("haystackd")).args(["run", "--help"]).output().unwrap().stdout);
    let default = |entry: &str| {
        let key = entry.split_whitespace().next().unwrap().replace('-', "_");
        let value = entry.split_once("[default:").map(|(_, rest)| rest.split([']', ',']).next().unwrap());
        (key, value.map(|value| value.trim().to_owned()))
    };
    let entries = help.split("\n        --").skip(1).map(default);
    entries.filter(|(key, _)| !PARTICULAR.split_whitespace().any(|other| other == key)).collect()
}

/// The value that a line gives to `key` as a variable, as a flag, or in TOML or YAML.
fn value_in<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    let is_in_name = |c: char| c.is_alphanumeric() || ['_', '-'].contains(&c);
    let after = |name: &str| {
        let sides = line.match_indices(name).map(|(at, _)| (&line[..at], &line[at + name.len()..]));
        let mut whole =
            sides.filter(|(before, after)| !before.ends_with(is_in_name) && !after.starts_with(is_in_name));
        whole.next().map(|(_, after)| after)
    };
    let rest = after(&format!("HAYSTACK_{}", key.to_uppercase()))
        .or_else(|| after(&format!("HAYSTACK_PRESET_{}", key.to_uppercase())))
        .or_else(|| after(&format!("--{}", key.replace('_', "-"))))
        .or_else(|| after(key).filter(|rest| rest.trim_start_matches([' ', '"']).starts_with([':', '='])))?;
    Some(rest.trim_start_matches(", value").trim_matches([' ', '=', ':', ',', '"', '\\']))
}

/// The text of all files in a directory and below it.
fn text_below(path: &Path) -> String {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| text_below(&entry.unwrap().path())).collect(),
        Err(_) => fs::read_to_string(path).unwrap() + "\n",
    }
}

/// The configs that `init` writes with these arguments.
fn configs_of_init(args: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let mut init = Command::new(binary("haystackctl"));
    let output = init.arg("init").args(args.split(' ')).arg("--dir").arg(dir.path()).output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    let paths = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
    paths
        .filter(|path| path.extension().is_some_and(|it| it == "toml"))
        .map(|path| text_below(&path))
        .collect()
}

#[test]
fn init_the_image_and_the_chart_depart_from_a_default_only_for_a_listed_reason() {
    let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tools");
    let files = |paths: &[&str]| String::from_iter(paths.iter().map(|path| text_below(&tools.join(path))));
    let sources = [
        ("init", configs_of_init("127.0.0.1")),
        ("init", configs_of_init("--redis 127.0.0.1")),
        ("init", configs_of_init("--redis --instances=2 --cache=1 127.0.0.1")),
        ("init --in-memory", configs_of_init("--in-memory 127.0.0.1")),
        ("image", files(&["image"])),
        ("chart", files(&["chart/templates", "chart/values.yaml"])),
    ];
    let defaults = defaults();
    assert_eq!(defaults["durable"].as_deref(), Some("true"), "the help is read wrongly");

    let mut unused = BTreeSet::from_iter(DEPARTURES);
    for (source, content) in &sources {
        for line in content.lines().filter(|line| !line.trim_start().starts_with('#')) {
            for (key, default) in &defaults {
                let Some(value) = value_in(line, key).filter(|value| Some(*value) != default.as_deref())
                else {
                    continue;
                };
                let listed =
                    DEPARTURES.iter().find(|it| source.starts_with(it.0) && (it.1, it.2) == (key, value));
                let Some(listed) = listed else {
                    panic!(
                        "{source} sets `{key}` to `{value}`: change the default, or give the reason in DEPARTURES\n{line}"
                    );
                };
                unused.remove(listed);
            }
        }
    }
    assert!(unused.is_empty(), "remove these from DEPARTURES: {unused:?}");
}

#[test]
fn a_setting_is_found_in_each_of_its_spellings() {
    for line in [
        "read_lease = \"1s\"",
        "  read_lease: 1s",
        "ENV HAYSTACK_READ_LEASE=1s \\",
        "    HAYSTACK_PRESET_READ_LEASE=1s",
        "- {name: HAYSTACK_READ_LEASE, value: 1s",
        "CMD [\"run\", \"--read-lease\", \"1s\"",
    ] {
        assert_eq!(value_in(line, "read_lease"), Some("1s"), "{line}");
    }
    assert_eq!(value_in("other_read_lease = 1", "read_lease"), None);
}
