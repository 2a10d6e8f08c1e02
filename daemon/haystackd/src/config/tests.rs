mod advertise;
mod environment;
mod image;
mod properties;
mod transient;

use std::assert_matches;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use structopt::StructOpt as _;

use super::file::parse;
use super::*;

/// A fake host with fixed DNS records.
fn host() -> Host {
    Host {
        lookup: |name, port| {
            let ips: &[&str] = match name {
                "n1" => &["fd00::1", "10.0.0.9", "10.0.0.1"],
                "n2" => &["10.0.0.2"],
                "n3" => &["10.0.0.3"],
                "n6" => &["fd00::6"],
                "both" => &["127.0.1.1", "192.168.0.2"],
                "self" => &["127.0.1.1"],
                _ => return Err(io::Error::other("no such name")),
            };
            Ok(ips.iter().map(|ip| SocketAddr::new(ip.parse().unwrap(), port)).collect())
        },
        owns: |ip| ip == IpAddr::from([10, 0, 0, 2]) || ip.is_loopback(),
        source_for: |peer| Some(if peer.ip().is_loopback() { [127, 0, 0, 1] } else { [10, 0, 0, 2] }.into()),
        memory: |daemons| (16 << 30) / daemons,
        is_confined: || false,
        cores: || 6,
        name: || "thishost".to_owned(),
        members: |state_dir| state_dir.ends_with("member").then(Vec::new),
        is_in_memory_mode: |state_dir| state_dir.ends_with("memory"),
    }
}

fn resolve_on(host: &Host, settings: Settings, places: Places) -> Result<Resolved, Failure> {
    resolve::resolve_on(host, settings, None, places)?.complete()
}

fn load_text(text: &str) -> Result<Resolved, Failure> {
    let (settings, places) = parse(Path::new("h.toml"), text).map_err(Failure::Config)?;
    resolve_on(&host(), settings, places)
}

/// A key file in a directory of its own.
fn key_file(text: &str, mode: u32) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("key");
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
    let shown = path.display().to_string();
    (dir, shown)
}

fn cluster_key() -> String {
    haystack_wire::keys::new_cluster_key([7; 32])
}

#[test]
fn reload_lists_changed_keys_that_need_a_restart() {
    let text = "founders = [\"127.0.0.1\"]\n";
    let shown = load_text(text).unwrap().to_string();
    let later = |more: &str| load_text(&format!("{text}{more}")).unwrap().keys_needing_restart(&shown);
    assert!(later("seeds = [\"127.0.0.1:7401\"]\nlog_level = \"debug\"").is_empty());
    assert_eq!(later("zone = \"z\"\nmemory_limit = \"1GiB\""), ["zone"]);
    let shown = load_text(&format!("{text}zone = \"a # 1\"")).unwrap().to_string();
    assert_eq!(load_text(&format!("{text}zone = \"a # 2\"")).unwrap().keys_needing_restart(&shown), ["zone"]);
}

#[test]
fn the_connection_limit_has_a_range_and_needs_no_restart() {
    let load = |more: &str| load_text(&format!("founders = ['127.0.0.1']\nresp = '127.0.0.1'\n{more}"));
    let changed = load("resp_max_connections = 200000").unwrap();
    assert!(changed.keys_needing_restart(&load("").unwrap().to_string()).is_empty());
    assert_eq!(changed.resp.unwrap().max_connections, 200_000);
    for count in ["0", "1000001", "-1"] {
        assert!(load(&format!("resp_max_connections = {count}")).is_err(), "{count}");
    }
}

#[test]
fn automatic_threads_follow_the_cores_and_the_memory_of_one_daemon() {
    let threads = |cores: fn() -> u64, more: &str| {
        let text = format!("founders = ['127.0.0.1']\nresp = '127.0.0.1'\n{more}");
        let (settings, places) = parse(Path::new("h.toml"), &text).unwrap();
        resolve_on(&Host { cores, ..host() }, settings, places).unwrap().resp.unwrap().threads
    };
    assert_eq!([threads(|| 1, ""), threads(|| 3, ""), threads(|| 6, ""), threads(|| 64, "")], [1, 1, 3, 4]);
    assert_eq!(threads(|| 64, "memory_ceiling = '512MiB'"), 2);
}

#[test]
fn a_line_of_the_operator_overrides_a_preset_of_init_but_no_other_line() {
    let load = |lines: &[&str]| {
        load_text(&format!("founders = ['127.0.0.1']\nresp = '127.0.0.1'\n{}", lines.join("\r\n")))
    };
    let preset = "resp_threads = \"auto\"";
    for (lines, threads) in [
        ([preset, "resp_threads = 5"], 5),
        ([" 'resp_threads'=5 # Ours.", preset], 5),
        ([preset, "# resp_threads = 5"], 3),
        ([preset, preset], 3),
    ] {
        assert_eq!(load(&lines).unwrap().resp.unwrap().threads, threads, "{lines:?}");
    }
    let Err(Failure::Config(problems)) = load(&[preset, "resp_threads = 5", "resp_threads = 6"]) else {
        panic!("the operator's own lines contradict each other");
    };
    assert_eq!(problems.0[0].place, "h.toml:5");
}

#[test]
fn minimal_config_uses_defaults() {
    let resolved = load_text("founders = [\"127.0.0.1\"]").unwrap();
    assert_eq!(resolved.listen, "127.0.0.1:7400".parse().unwrap());
    assert_eq!(resolved.node.advertise, resolved.listen);
    assert_eq!(resolved.node.name, "thishost");
    assert_eq!(resolved.node.network, haystack_wire::ids::NetworkId::of_cluster("haystack"));
    assert_eq!(resolved.state_dir, Path::new("/var/lib/haystack"));
    assert_eq!((resolved.levels, resolved.format), (Levels::default(), Format::Terminal));
}

#[test]
fn without_durable_only_the_state_directory_of_a_memory_node_gives_memory_mode() {
    for (lines, durable, is_inherited) in [
        ("", true, false),
        ("durable = false", false, false),
        ("state_dir = '/memory'", false, true),
        ("state_dir = '/memory'\ndurable = false", false, false),
        ("state_dir = '/memory'\ndurable = true", true, false),
    ] {
        let resolved = load_text(&format!("founders = ['127.0.0.1']\n{lines}")).unwrap();
        assert_eq!((resolved.durable, resolved.inherits_memory_mode), (durable, is_inherited), "{lines}");
        assert_eq!(resolved.warnings.len(), usize::from(is_inherited), "{lines}");
    }
}

#[test]
fn only_the_memory_mode_of_init_yields_to_a_repeated_key() {
    use haystack_input::presets::{MEMORY_MODE, MEMORY_MODE_COMMENT};
    let load =
        |comment| load_text(&format!("founders = ['127.0.0.1']\n{comment}\n{MEMORY_MODE}\ndurable = true"));
    assert!(load(MEMORY_MODE_COMMENT).unwrap().durable);
    assert!(load("").unwrap_err().to_string().contains("duplicate key"));
}

#[test]
fn a_confined_daemon_takes_all_its_memory_by_default() {
    let (settings, places) = parse(Path::new("h.toml"), "founders = ['127.0.0.1']").unwrap();
    let node = resolve_on(&Host { is_confined: || true, ..host() }, settings, places).unwrap().node;
    assert_eq!([node.memory_limit >> 20, node.memory.ceiling() >> 20], [11_248, 16_384]);
}

#[test]
fn shared_config_file_resolves_founders_and_advertises_this_hosts_entry() {
    let (_dir, key) = key_file(&cluster_key(), 0o600);
    let file = format!(
        "listen = \"[::]:7400\"\nfounders = [\"n1\", \"n2:7400\", \"10.0.0.3:7400\"]\ncluster = \"blue\"\n\
         key_file = {key:?}\nmemory_limit = \"64MiB\"\nvalue_limit = 4096\npartitions = 5"
    );
    let resolved = load_text(&file).unwrap();
    let addrs = ["10.0.0.1:7400", "10.0.0.2:7400", "10.0.0.3:7400"].map(|addr| addr.parse().unwrap());
    assert_eq!(resolved.node.founders, addrs, "the lowest IPv4 address of a name, on every host alike");
    assert_eq!(resolved.node.founder_names, ["n1", "n2:7400", "10.0.0.3:7400"], "as written");
    assert_eq!(resolved.node.advertise, addrs[1], "the founder that is this host");
    assert_eq!(resolved.node.network, haystack_wire::ids::NetworkId::of_cluster("blue"));
    assert!(resolved.node.keys.is_cluster());
    assert_eq!((resolved.node.memory_limit, resolved.node.value_limit), (64 << 20, 4096));
    assert_eq!(resolved.node.partitions, 5);
}

#[test]
fn check_config_output_round_trips() {
    let resolved =
        load_text("founders = [\"127.0.0.1\"]\nname = \"a \\\"b\\\"\"\nlog_level = \"info,links=debug\"");
    let printed = resolved.unwrap().to_string();
    let again = load_text(&printed).unwrap();
    assert_eq!(again.to_string(), printed);
}

/// Invalid files, each with the location and part of the remedy that its error must contain.
const WRONG: &[(&str, &str, &str)] = &[
    ("name = \"a\"\nfoundrs = []", "h.toml:2", "did you mean `founders`"),
    ("\n\nkey-file = \"k\"", "h.toml:3", "did you mean `key_file`"),
    ("kitchen = 1", "h.toml:1", "The keys are name, cluster"),
    ("founders = [\"n1\"\npartitions = 3", "h.toml:", "array"),
    ("partitions = \"many\"", "h.toml:1", "neither `auto` nor a number"),
    ("a = 1\nname = \"x\"\nname = \"y\"", "h.toml:3", "duplicate key"),
    ("name = \"x\"", "founders", "haystackd dev"),
    ("founders = [\"n1\", \"10.0.0.1:7400\"]", "h.toml:1: founders", "the same address"),
    ("founders = [\"10.0.0.1:0\"]", "h.toml:1: founders", "port 0"),
    ("founders = [\"n1:70000\"]", "h.toml:1: founders", "1 to 65535"),
    ("founders = [\"10.0.0\"]", "h.toml:1: founders", "10.0.0.1:7400"),
    ("founders = [\"http://n1\"]", "h.toml:1: founders", "1 to 65535"),
    ("founders = [\"0.0.0.0\"]", "h.toml:1: founders", "not a unicast address"),
    ("founders = [\"n6\"]\nlisten = \"10.0.0.2\"", "h.toml:1: founders", "no IPv4 address"),
    ("founders = [\"fd00::1\"]\nlisten = \"10.0.0.2\"", "h.toml:1: founders", "listen on `[::]`"),
    ("founders = [\"self\", \"n2\"]\nlisten = \"0.0.0.0\"", "h.toml:1: founders", "/etc/hosts"),
    ("founders = [\"n2\"]", "listen", "set `listen = \"[::]\"`"),
    ("founders = [\"127.0.0.1\"]\nresp = \"6380\"", "h.toml:2: resp", "`[::]:6380`"),
    ("founders = [\"n2\"]\nlisten = \"n2\"", "h.toml:2: listen", "use an IP address"),
    ("seeds = [\"n2\"]\nlisten = \"239.0.0.1\"", "h.toml:2: listen", "use an address of this host"),
    ("founders = [\"n2\"]\nlisten = \"10.0.0.2\"", "h.toml:2: listen", "haystackctl key new"),
    ("founders = [\"n2\"]\ninsecure_listen_without_key = \"sure\"", "h.toml:2", "yes-i-know"),
    ("founders = [\"n2\"]\nkey_file = \"nokey\"", "h.toml:2: key_file", "no such file"),
    ("founders = [\"n2\"]\npartitions = 0", "h.toml:2: partitions", "the minimum is 1"),
    ("founders = [\"n2\"]\npartitions = 1025", "h.toml:2: partitions", "the maximum is 1024"),
    ("founders = [\"n2\"]\nmemory_limit = 1000", "h.toml:2: memory_limit", "the minimum is 1MiB"),
    ("founders = [\"n2\"]\nmemory_limit = \"1 Gbit\"", "h.toml:2", "GiB or TiB"),
    ("founders = [\"n2\"]\nmemory_ceiling = \"1MiB\"", "h.toml:2: memory_ceiling", "the minimum is 64MiB"),
    ("founders = [\"n2\"]\nmemory_ceiling = \"17GiB\"", "h.toml:2: memory_ceiling", "cgroup limit of 16GiB"),
    (
        "founders = [\"n2\"]\nmemory_ceiling = \"1GiB\"\nmemory_limit = \"1GiB\"",
        "h.toml:2: memory_ceiling",
        "raise it to 2080MiB, or lower that to 496MiB",
    ),
    ("founders = [\"n2\"]\nmemory_limit = -1", "h.toml:2", "negative"),
    ("founders = [\"n2\"]\nvalue_limit = \"1TiB\"", "h.toml:2: value_limit", "the maximum is"),
    ("founders = [\"n2\"]\nname = \"\"", "h.toml:2: name", "1 to 64 bytes"),
    ("founders = [\"n2\"]\nname = \"a\\nb\"", "h.toml:2: name", "control characters"),
    ("founders = [\"n2\"]\nlog_level = \"info,lnks=debug\"", "h.toml:2: log_level", "did you mean `links`"),
    ("founders = [\"n2\"]\nmetrics = \"here\"", "h.toml:2: metrics", "127.0.0.1:9742"),
    ("founders = [\"n2\"]\nlog_format = \"xml\"", "h.toml:2: log_format", "`json`"),
    ("founders = [\"n2\"]\ncongestion = \"reno\"", "h.toml:2: congestion", "`model`"),
];

#[test]
fn config_errors_include_location_and_remedy() {
    for (text, place, remedy) in WRONG {
        let failure = load_text(text).expect_err(text);
        assert_eq!(failure.code(), 78, "{text}: {failure}");
        let Failure::Config(Problems(problems)) = &failure else { panic!("{failure:?}") };
        let told =
            problems.iter().any(|problem| problem.place.starts_with(place) && problem.text.contains(remedy));
        assert!(told, "{text}\n-> {failure}");
    }
}

#[test]
fn all_config_errors_are_reported_together() {
    let text = "founders = [\"n1\", \"n1\"]\nlisten = \"x\"\npartitions = 0\nlog_format = \"xml\"";
    let told = load_text(text).unwrap_err().to_string();
    assert!(
        ["founders", "listen", "partitions", "log_format"].iter().all(|key| told.contains(key)),
        "{told}"
    );
    let told = load_text("foundrs = []\nlisten = \"x\"\npartition = 3").unwrap_err().to_string();
    assert!(told.contains("h.toml:1") && told.contains("h.toml:3"), "{told}");
    let text = "foundrs = [\"n1\"]\npartitions = \"many\"\nmemory_limit = \"1 Gbit\"\nvalue_limit = \"2TiB\"\n\
                listen = \"x\"\nlog_format = \"xml\"\nname = 7";
    let Failure::Config(Problems(problems)) = load_text(text).unwrap_err() else { panic!("not wrong") };
    let mut places: Vec<_> = problems.iter().map(|problem| problem.place.as_str()).collect();
    places.sort_unstable();
    let keys = ["", ": partitions", ": memory_limit", ": value_limit", ": listen", ": log_format", ": name"];
    let expected: Vec<_> = (1..).zip(keys).map(|(line, key)| format!("h.toml:{line}{key}")).collect();
    assert_eq!(places, expected, "each once, and nothing else");
}

#[test]
fn string_instead_of_list_error_shows_list_syntax() {
    for key in ["founders", "seeds"] {
        let told = load_text(&format!("{key} = \"127.0.0.1:7400\"")).unwrap_err().to_string();
        let remedy =
            format!("h.toml:1: {key}: expected a list, found a string. Use {key} = [\"HOST:PORT\", ...]");
        assert!(told.starts_with(&remedy), "{told}");
    }
}

#[test]
fn new_node_starts_although_an_initial_member_does_not_resolve() {
    let text = "founders = [\"n2\", \"gone.example\"]\nlisten = \"0.0.0.0\"\ninsecure_listen_without_key = \"yes-i-know\"";
    let resolved = load_text(text).unwrap();
    assert!(resolved.absent.to_string().contains("gone.example") && !resolved.node.is_founder());
    assert_eq!(resolved.node.seeds, [resolved.node.advertise]);
    assert_eq!(load_text(&format!("{text}\npartitions = 0")).unwrap_err().code(), 78);
}

#[test]
fn member_starts_although_an_initial_member_does_not_resolve() {
    let text = "founders = [\"n2\", \"n3\", \"gone.example\"]\nlisten = \"0.0.0.0\"\n\
                insecure_listen_without_key = \"yes-i-know\"\nstate_dir = \"/member\"";
    let mut resolved = load_text(text).unwrap();
    assert_eq!(resolved.node.founders, [], "it founds nothing without one of them");
    let others = ["10.0.0.2:7400", "10.0.0.3:7400"].map(|addr| addr.parse().unwrap());
    assert_eq!((resolved.node.advertise, &resolved.node.seeds[..]), (others[0], &others[..]));
    assert!(resolved.to_string().contains("some names do not resolve") && resolved.absent.0.is_empty());
    let looked = resolved.names.look_up_on(&host());
    assert_eq!((&looked.founders[..], &looked.seeds[..]), (&[][..], &others[..]));
    let silent = text.replace("\"n2\", \"n3\", ", "").replace("0.0.0.0", "10.0.0.2");
    assert_eq!(load_text(&silent).unwrap().node.seeds, [], "its identity file knows where the others were");
}

#[test]
fn non_loopback_listener_needs_a_key_or_the_insecure_setting() {
    let open = "founders = [\"n2\"]\nlisten = \"0.0.0.0\"";
    assert!(load_text(open).is_err());
    assert!(load_text(&format!("{open}\ninsecure_listen_without_key = \"yes-i-know\"")).is_ok());
    assert!(load_text("founders = [\"127.0.0.1\"]\nlisten = \"127.0.0.1\"").is_ok());
    assert!(load_text("founders = [\"::1\"]\nlisten = \"::1\"").is_ok());
}

#[test]
fn key_file_is_refused_if_world_readable_malformed_or_holding_a_client_key() {
    let refused = |text: &str, mode| {
        let (_dir, key) = key_file(text, mode);
        let failure = load_text(&format!("founders = [\"127.0.0.1\"]\nkey_file = {key:?}")).unwrap_err();
        assert_eq!(failure.code(), 78);
        failure.to_string()
    };
    assert!(refused(&cluster_key(), 0o644).contains("chmod o="));
    assert!(refused("no key at all", 0o600).contains("h.toml:2: key_file"));
    let ring = haystack_wire::keys::KeyRing::from_file_text(&cluster_key()).unwrap();
    let client = ring.client_key(haystack_wire::keys::Rights::ALL).unwrap();
    assert!(refused(&client, 0o600).contains("daemons need the cluster key"));
}

#[test]
fn flags_override_the_config_file_and_errors_name_the_flag() {
    let (written, places) = parse(Path::new("h.toml"), "founders = [\"n1\"]\npartitions = 0").unwrap();
    let flags = Settings { partitions: "7".parse().ok(), log_level: Some("x".into()), ..Settings::default() };
    let places = places.overlaid(&flags);
    let failure = resolve_on(&host(), flags.over(written), places).unwrap_err().to_string();
    assert!(
        failure.contains("--log-level: invalid log level `x`") && !failure.contains("partitions"),
        "{failure}"
    );
}

#[test]
fn relative_paths_resolve_against_config_dir_or_working_dir() {
    let text = "founders = [\"127.0.0.1\"]\nstate_dir = \"state\"";
    let (written, places) = parse(Path::new("/etc/haystack/h.toml"), text).unwrap();
    let (again, same) = parse(Path::new("/etc/haystack/h.toml"), text).unwrap();
    let resolved = resolve_on(&host(), again, same).unwrap();
    assert_eq!(resolved.state_dir, Path::new("/etc/haystack/state"));
    let flags = Settings { state_dir: Some("here".into()), ..Settings::default() };
    let places = places.overlaid(&flags);
    assert_eq!(resolve_on(&host(), flags.over(written), places).unwrap().state_dir, Path::new("here"));
}

/// A value that the flag of a key accepts.
fn any_value(key: &str) -> &'static str {
    if key == "memory_share" { "most" } else { "1" }
}

#[test]
fn every_key_is_accepted_as_a_flag_and_in_the_file() {
    let flags = KEYS.iter().map(|&key| format!("--{}={}", key.replace('_', "-"), any_value(key)));
    let full = Settings::from_iter_safe(["run".to_owned()].into_iter().chain(flags)).unwrap();
    assert_eq!(full.given().collect::<Vec<_>>(), KEYS);
    assert_eq!(full.clone().over(Settings::default()), full);
    assert_eq!(Settings::default().over(full.clone()), full);
    let app = Settings::clap();
    let flags: Vec<String> =
        app.p.opts.iter().filter_map(|opt| opt.s.long.map(|l| l.replace('-', "_"))).collect();
    assert_eq!(flags, KEYS);
    // A type error, rather than an unknown-key error, shows that the file accepts the key.
    for key in KEYS {
        let (_, places) = parse(Path::new("h.toml"), &format!("{key} = [[1]]")).unwrap();
        let problems = places.problems;
        assert_eq!(problems.len(), 1, "{key} is not read");
        assert!(problems[0].text.contains("invalid type"), "{key}: {}", problems[0].text);
    }
}

#[test]
fn sizes_parse_with_and_without_units() {
    for (text, size) in
        [("0", 0), ("17", 17), ("4KiB", 4 << 10), ("64 MiB", 64 << 20), ("3GiB", 3 << 30), ("5B", 5)]
    {
        assert_eq!(text.parse(), Ok(Size(size)));
        assert_eq!(Size(size).to_string().parse(), Ok(Size(size)));
    }
    for text in ["", "MiB", "1.5", "-1", "99999999999999999999", "99999999TiB"] {
        assert!(text.parse::<Size>().is_err(), "{text}");
    }
}

#[test]
fn unreadable_config_error_names_the_file() {
    let failure =
        Source { file: Some("/nonexistent/h.toml".into()), ..Source::default() }.load().unwrap_err();
    assert!(failure.to_string().contains("/nonexistent/h.toml: cannot read the configuration"), "{failure}");
    assert_eq!(Places::default().of("listen"), "listen");
}

#[test]
fn example_config_is_valid_and_shows_every_key_with_its_default() {
    let example = include_str!("../../haystackd.toml");
    let bare = load_text(example).unwrap();
    let (_dir, key) = key_file(&cluster_key(), 0o640);
    let shown: Vec<&str> = example.lines().filter_map(|line| line.strip_prefix("# ")).collect();
    let shown =
        shown.into_iter().filter(|line| KEYS.iter().any(|key| line.starts_with(&format!("{key} = "))));
    let all = shown.fold("founders = [\"127.0.0.1:7400\"]".to_owned(), |all, line| all + "\n" + line);
    let all = all.replace("\"cluster.key\"", &format!("{key:?}"));
    let (settings, places) = parse(Path::new("h.toml"), &all).unwrap();
    let mut given: Vec<&str> = settings.given().collect();
    let mut keys = KEYS.to_vec();
    given.sort_unstable();
    keys.sort_unstable();
    assert_eq!(given, keys);
    // Clear the settings that name files which do not exist in the test.
    let settings = Settings {
        resp_users: None,
        resp_password_file: None,
        resp_tls_cert: None,
        resp_tls_key: None,
        ..settings
    };
    let full = resolve_on(&host(), settings, places).unwrap();
    let defaults = |resolved: &Resolved| {
        let node = &resolved.node;
        let limits = (node.partitions, node.memory_limit, node.value_limit, node.replicas);
        let storage = (resolved.durable, resolved.state_dir.clone(), node.repair_after_durable);
        let logs = (
            resolved.levels.clone(),
            resolved.format,
            node.links.congestion,
            node.read_lease,
            resolved.busy_poll,
        );
        (resolved.listen, node.advertise, limits, storage, logs)
    };
    assert_eq!(defaults(&full), defaults(&bare));
    let most = Size(haystack_wire::message::large::LARGE_VALUE_LIMIT as u64);
    assert!(example.contains(&format!("up to {most}.")));
}

#[test]
fn daemon_with_seeds_and_no_founders_is_configured_to_join() {
    let (_dir, key) = key_file(&cluster_key(), 0o600);
    let text = format!("seeds = [\"n1\", \"n2:7500\"]\nlisten = \"10.0.0.2\"\nkey_file = \"{key}\"");
    let resolved = load_text(&text).unwrap();
    assert!(resolved.node.founders.is_empty());
    let seeds: Vec<String> = resolved.node.seeds.iter().map(SocketAddr::to_string).collect();
    assert_eq!(seeds, ["10.0.0.1:7400", "10.0.0.9:7400", "10.0.0.2:7500"], "all addresses of a seed");
    assert_eq!(resolved.node.advertise, resolved.listen);
}

#[test]
fn seed_that_does_not_resolve_at_startup_is_resolved_by_a_later_lookup() {
    let mut resolved = load_text("seeds = [\"nowhere\"]").unwrap();
    assert_eq!(resolved.node.seeds, []);
    assert!(resolved.names.may_change());
    let looked = resolved
        .names
        .look_up_on(&Host { lookup: |_, port| Ok(vec![SocketAddr::from(([127, 0, 0, 9], port))]), ..host() });
    assert_eq!(looked.seeds, ["127.0.0.9:7400".parse().unwrap()]);
}

#[test]
fn seed_keeps_its_last_known_addresses_when_its_lookup_fails() {
    let mut resolved = load_text("seeds = [\"one\", \"other\"]").unwrap();
    let both = |name: &str, port| {
        let last = if name == "one" { 1 } else { 2 };
        Ok(vec![SocketAddr::from(([127, 0, 0, last], port))])
    };
    let before = resolved.names.look_up_on(&Host { lookup: both, ..host() });
    let one_fails = |name: &str, port| match name {
        "one" => Ok(vec![SocketAddr::from(([127, 0, 0, 7], port))]),
        _ => Err(io::Error::other("the name server is silent")),
    };
    let after = resolved.names.look_up_on(&Host { lookup: one_fails, ..host() });
    assert_eq!(after.seeds, [SocketAddr::from(([127, 0, 0, 7], 7400)), before.seeds[1]]);
}

#[test]
fn ip_literals_are_never_resolved_again() {
    let resolved = load_text("founders = [\"127.0.0.1\"]\nseeds = [\"127.0.0.1:7500\"]").unwrap();
    assert!(!resolved.names.may_change());
}

#[test]
fn out_of_range_replica_counts_durations_and_zone_name_lengths_are_refused() {
    for line in [
        "replicas = 0",
        "replicas = 10",
        "repair_after = 0",
        "repair_after = 100000",
        "leave_within = 0",
        "leave_within = 4000",
        "read_lease = 199",
        "read_lease = 1001",
        "busy_poll = 1001",
    ] {
        let text = format!("founders = [\"127.0.0.1\"]\n{line}");
        assert_matches!(load_text(&text), Err(Failure::Config(_)), "{line}");
    }
    let text = format!("founders = [\"127.0.0.1\"]\nzone = \"{}\"", "z".repeat(65));
    assert_matches!(load_text(&text), Err(Failure::Config(_)));
}

#[test]
fn the_memory_limit_and_the_ceiling_follow_from_each_other_and_the_host() {
    for (lines, expected) in [
        ("", [5536, 8224]),
        ("memory_ceiling = 'auto'", [11_248, 16_384]),
        ("memory_ceiling = 'auto'\nmemory_limit = '496MiB'", [496, 1024]),
        ("memory_ceiling = '4GiB'", [2646, 4096]),
        ("memory_ceiling = 'auto'\ninstance = '1/4'", [2646, 4096]),
        ("memory_share = 'half'", [4096, 8224]),
        ("memory_share = 'half'\nmemory_ceiling = 'auto'", [8176, 16_384]),
        ("memory_limit = '496MiB'", [496, 1024]),
        ("memory_limit = '16MiB'", [16, 1024]),
        ("memory_limit = '20GiB'", [20_480, 16_384]),
        ("memory_ceiling = '256MiB'", [112, 256]),
        ("memory_share = 'half'\nmemory_ceiling = '12GiB'", [6128, 12_288]),
        ("memory_share = 'half'\ninstance = '1/4'", [2032, 4096]),
        ("instance = '1/32'", [240, 512]),
        ("instance = '1/4'\nmemory_limit = '6GiB'", [6144, 12_320]),
    ] {
        let node = load_text(&format!("founders = ['127.0.0.1']\n{lines}")).unwrap().node;
        assert_eq!([node.memory_limit >> 20, node.memory.ceiling() >> 20], expected, "{lines}");
    }
}

#[test]
fn an_ambiguous_cache_rule_draws_a_warning_and_makes_nothing_evictable() {
    for rules in ["'0:'", "'0:page:,1'", "['1', '2:volatile-lru']", "['0:page: = volatile-lru']"] {
        let resolved = load_text(&format!("founders = ['127.0.0.1']\ncaches = {rules}")).unwrap();
        assert!(resolved.node.caches.is_empty(), "{rules}");
        assert_matches!(&resolved.warnings[..], [one] if one.contains("ambiguous cache"), "{rules}");
    }
}
