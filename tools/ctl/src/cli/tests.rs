use std::assert_matches;

use haystack_client::{GroupId, LogIndex};

use super::*;
use crate::failure::Exit;

fn asked(line: &str) -> (Command, Options) {
    match parse(line.split(' ').map(OsString::from)) {
        Ok(Asked::Command(command, options)) => (*command, options),
        other => panic!("{line}: {other:?}"),
    }
}

fn refusal(line: &str) -> Failure {
    match parse(line.split(' ').map(OsString::from)) {
        Err(failure) => failure,
        other => panic!("{line}: {other:?}"),
    }
}

#[test]
fn global_options_are_accepted_before_or_after_the_command_and_the_last_one_wins() {
    let (_, options) = asked("haystackctl --connect a,b:1 --timeout 2 get k --timeout 0.5 --json");
    assert_eq!(options.connect, Some(Addresses(vec!["a".into(), "b:1".into()])));
    assert_eq!(options.timeout, Some(Duration::from_millis(500)));
    assert!(options.json);
    let (_, options) = asked("haystackctl --cluster c key --json client --from f --rights wr --cluster d");
    assert_eq!((options.cluster.as_deref(), options.json), (Some("d"), true));
    let (_, options) =
        asked("haystackctl --connect a --connect b status --timeout 1 --timeout 2 --json --json");
    assert_eq!(options.connect, Some(Addresses(vec!["b".into()])));
    assert_eq!(options.timeout, Some(Duration::from_secs(2)));
    let (_, options) = asked("haystackctl status");
    assert_eq!(options, Options::default());
}

#[test]
fn an_invalid_command_line_is_a_usage_failure_but_help_is_not() {
    for line in [
        "haystackctl",
        "haystackctl go",
        "haystackctl get",
        "haystackctl get a b",
        "haystackctl put k",
        "haystackctl put k v w",
        "haystackctl cas k new",
        "haystackctl cas k --absent --version 1.2 new",
        "haystackctl cas k --version 7 new",
        "haystackctl wait",
        "haystackctl where",
        "haystackctl members x",
        "haystackctl top --limit 101",
        "haystackctl events --from x",
        "haystackctl partitions --of",
        "haystackctl found",
        "haystackctl key",
        "haystackctl key client --from f --rights x",
        "haystackctl key client --rights r",
        "haystackctl status --timeout 0",
        "haystackctl status --timeout -1",
        "haystackctl status --timeout nan",
        "haystackctl status --timeout soon",
        "haystackctl --connect , status",
        "haystackctl get k --stael",
        "haystackctl drain",
        "haystackctl drain n1 --plan --wait",
        "haystackctl replace n1",
        "haystackctl set",
        "haystackctl set replicas 0",
        "haystackctl set replicas 10",
        "haystackctl split directory",
        "haystackctl split 0",
        "haystackctl transfer-leader 1",
        "haystackctl abort x",
        "haystackctl config",
        "haystackctl config set pause_repairs",
    ] {
        assert_eq!(refusal(line).exit, Exit::Usage, "{line}");
    }
    for line in ["haystackctl --help", "haystackctl cas --help", "haystackctl key new -h", "haystackctl -V"] {
        let text = parse(line.split(' ').map(OsString::from));
        assert_matches!(text, Ok(Asked::Text(_)), "{line}: {text:?}");
    }
}

#[test]
fn arguments_may_be_any_bytes_and_may_start_with_a_dash() {
    use std::os::unix::ffi::OsStrExt as _;
    let bytes = std::ffi::OsStr::from_bytes(b"\xff\xfe").to_owned();
    let args = ["haystackctl".into(), "put".into(), bytes.clone(), "-".into()];
    let Ok(Asked::Command(command, _)) = parse(args) else { panic!("no command") };
    let Command::Put(put) = *command else { panic!("no put") };
    assert_eq!((put.key, put.value), (bytes, "-".into()));
    let (Command::Put(put), _) = asked("haystackctl put -- -5 --json") else { panic!("no put") };
    assert_eq!((put.key, put.value), ("-5".into(), "--json".into()));
    let (Command::Cas(cas), _) = asked("haystackctl cas k --expect -5 6") else { panic!("no cas") };
    assert_eq!((cas.expect, cas.new), (Some("-5".into()), "6".into()));
}

#[test]
fn versions_and_rights_read_back_as_they_are_printed() {
    let at = Version { group: GroupId(3), index: LogIndex(1207) };
    assert_eq!(version(&at.to_string()), Ok(at));
    assert_eq!(rights("awr"), Ok(Rights::ALL));
    assert_eq!(rights("r").map(|rights| rights.to_string()), Ok("r".to_owned()));
    assert!(rights("").is_err());
}

#[test]
fn help_states_the_purpose_and_the_exit_statuses() {
    let Ok(Asked::Text(help)) = parse(["haystackctl", "--help"].map(OsString::from)) else {
        panic!("no help")
    };
    assert!(help.contains("Read, write and administer a stormy-haystack cluster"), "{help}");
    for status in 0..=5 {
        assert!(help.contains(&format!("\n    {status}  ")), "{status}: {help}");
    }
}

#[test]
fn inspection_commands_parse_with_their_options() {
    for (flag, is_verbose) in [("--json", false), ("--verbose", true), ("--groups", true)] {
        let (Command::Status(status), _) = asked(&format!("haystackctl status {flag}")) else {
            panic!("no status")
        };
        assert_eq!(status.verbose, is_verbose, "{flag}");
    }
    let (Command::Partitions(parts), options) = asked("haystackctl partitions --of n2 --json") else {
        panic!("no partitions")
    };
    assert_eq!((parts.of.as_deref(), options.json), (Some("n2"), true));
    let (Command::Events(events), _) = asked("haystackctl events") else { panic!("no events") };
    assert_eq!((events.follow, events.from), (false, 0));
    let (Command::Events(events), _) = asked("haystackctl events --follow --from 17") else {
        panic!("no events")
    };
    assert_eq!((events.follow, events.from), (true, 17));
    let (Command::Where(key), _) = asked("haystackctl where -- -k") else { panic!("no where") };
    assert_eq!(key.key, "-k");
    assert_matches!(asked("haystackctl members --timeout 1").0, Command::Members);
    assert_matches!(asked("haystackctl coordinator").0, Command::Coordinator);
}

#[test]
fn a_mistyped_command_or_flag_gets_a_suggestion() {
    for (line, meant) in [
        ("haystackctl statsu", "`status`"),
        ("haystackctl member", "`members`"),
        ("haystackctl event --follow", "`events`"),
        ("haystackctl get k --stael", "`--stale`"),
        ("haystackctl rebalanse", "`rebalance`"),
        ("haystackctl drain n1 --wiat", "`--wait`"),
        ("haystackctl events --folow", "`--follow`"),
        ("haystackctl restore f --sufix x", "`--suffix`"),
        ("haystackctl put a b --tll 5s", "`--ttl`"),
        ("haystackctl user paswd", "`passwd`"),
        ("haystackctl user add shop --database 5", "`--db`"),
        ("haystackctl key revoke shop", "`user revoke NAME --key`"),
        ("haystackctl elect", "`lock --label`"),
        ("haystackctl del k", "`delete`"),
        ("haystackctl decr k", "`incr KEY -1`"),
        ("haystackctl keys *", "`list`"),
        ("haystackctl set replica 3", "`replicas`"),
    ] {
        let message = refusal(line).message;
        let first = message.lines().next().unwrap();
        assert!(first.ends_with(&format!(". Did you mean {meant}?")), "{line}: {message}");
        assert!(message.contains("USAGE"), "{line}: {message}");
    }
    for line in ["haystackctl go", "haystackctl get --prefix p/", "haystackctl get k --ttl=1s"] {
        assert!(!refusal(line).message.contains("Did you mean"), "{line}");
    }
    assert!(refusal("haystackctl --db 5 get a").message.contains("Put it after the name of a command"));
    assert!(refusal("haystackctl set k v").message.contains("`put KEY VALUE`"));
}

#[test]
fn nested_commands_merge_the_options_of_all_levels() {
    for line in [
        "haystackctl --connect a set --timeout 2 replicas 5 --json",
        "haystackctl config --connect a get --timeout 2 --json",
        "haystackctl --json config set --connect a snapshot_rate 10MiB --timeout 2",
    ] {
        let (_, options) = asked(line);
        assert_eq!(options.connect, Some(Addresses(vec!["a".into()])), "{line}");
        assert_eq!((options.timeout, options.json), (Some(Duration::from_secs(2)), true), "{line}");
    }
}

#[test]
fn every_suggested_command_exists() {
    let Ok(Asked::Text(tool)) = parse(["haystackctl", "--help"].map(OsString::from)) else {
        panic!("no help")
    };
    for command in COMMANDS.iter() {
        assert!(tool.contains(&format!("\n    {command} ")), "{command}: {tool}");
    }
    let Err(plain) = app().get_matches_from_safe(["haystackctl", "--help"]) else { panic!("no help") };
    let listed =
        plain.message.split("SUBCOMMANDS:").nth(1).and_then(|rest| rest.split("\n\n").next()).unwrap();
    // The extra line is the `help` subcommand, which clap adds.
    assert_eq!(listed.trim().lines().count(), COMMANDS.len() + 1, "{listed}");
    assert!(tool.contains("\n\nEXIT STATUS"), "{tool}");
}

#[test]
fn help_lists_everyday_commands_first_internal_ones_last_and_each_once() {
    let Ok(Asked::Text(help)) = parse(["haystackctl", "--help"].map(OsString::from)) else {
        panic!("no help")
    };
    let (_, list) = help.split_once("SUBCOMMANDS:\n  Everyday commands:\n").unwrap();
    let (list, _) = list.split_once("EXIT STATUS").unwrap();
    let names = Vec::from_iter(list.lines().filter_map(|line| line.strip_prefix("    ")?.split(' ').next()));
    assert_eq!(names[..5], ["status", "get", "put", "cas", "delete"]);
    let groups = Vec::from_iter(list.split("\n\n"));
    assert!(groups[1].starts_with("  Change membership and partitions:\n    members "), "{list}");
    let redis = groups.iter().find(|group| group.starts_with("  Serve Redis clients:\n")).unwrap();
    assert_eq!(redis.matches("Redis").count(), list.matches("Redis").count(), "{list}");
    assert_eq!(names[names.len() - 2..], ["refresh", "kubernetes"]);
    for command in COMMANDS.iter() {
        assert_eq!(names.iter().filter(|name| *name == command).count(), 1, "{command}");
    }
}

#[test]
fn every_haystackctl_command_in_the_operations_docs_parses() {
    let pages = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operations")).unwrap();
    let text: String = pages.map(|page| std::fs::read_to_string(page.unwrap().path()).unwrap()).collect();
    let lines: Vec<_> = text.lines().filter(|line| line.starts_with("haystackctl ")).collect();
    assert!(lines.len() > 20);
    for line in lines {
        // Ignore shell redirections and pipes.
        asked(line.split(['>', '|', '&']).next().unwrap().trim_end());
    }
}

#[test]
fn a_time_to_live_without_a_unit_or_out_of_range_is_rejected_with_the_reason() {
    for (text, ms) in [
        ("1ms", 1),
        ("1.5ms", 2),
        ("0.1s", 100),
        ("1m30s", 90_000),
        ("1MIN", 60_000),
        ("36525000d", 36_525_000 * 86_400_000),
    ] {
        assert_eq!(ttl_ms(text), Ok(ms), "{text}");
    }
    for (text, problem) in [
        ("30", "needs a unit, as in 30s"),
        ("0", "zero"),
        ("0s", "zero"),
        ("-5s", "negative"),
        ("-5", "negative"),
        ("1M", "minutes or months"),
        ("1h5M3s", "minutes or months"),
        ("999us", "too short"),
        ("36525001d", "too long"),
        ("99999999999999999999d", "1ms to 100,000 years"),
        ("soon", "1ms to 100,000 years"),
    ] {
        for command in [
            "put k v --ttl T",
            "cas k --absent v --ttl T",
            "expire k T",
            "incr k --ttl T",
            "lock k --ttl T -- true",
            "register k v --ttl T -- true",
        ] {
            let message = refusal(&format!("haystackctl {}", command.replace('T', text))).message;
            assert!(message.contains(problem), "{command} {text}: {message}");
        }
    }
    assert_eq!(asked("haystackctl get k --timeout 1M").1.timeout, Some(Duration::from_secs(60)));
}

#[test]
fn an_increment_may_be_negative() {
    for (line, by) in [
        ("k", 1),
        ("k -5", -5),
        ("k -5 --json", -5),
        ("--timeout 1 k -1", -1),
        ("-- k -5", -5),
        ("k -5 --ttl 1s", -5),
        ("k --ttl 1s -5", -5),
        ("k +2", 2),
    ] {
        let (Command::Incr(incr), _) = asked(&format!("haystackctl incr {line}")) else { panic!("no incr") };
        assert_eq!((incr.key, incr.by), ("k".into(), by), "{line}");
    }
    for amount in ["1.5", "-1.5", "9223372036854775808"] {
        assert!(
            refusal(&format!("haystackctl incr k {amount}")).message.contains("whole number"),
            "{amount}"
        );
    }
    assert!(refusal("haystackctl incr k -5 --jsno").message.contains("--jsno"));
}

#[test]
fn invalid_delete_watch_and_lock_arguments_fail_and_lock_passes_flags_to_its_command() {
    for line in [
        "delete",
        "delete k --prefix p",
        "watch",
        "watch k --prefix p",
        "lock k",
        "lock k --conflict-exit-code 256 -- true",
        "lock k --ttl 10ms -- true",
        "register k -- true",
        "register k v",
        "register k v --ttl 10ms -- true",
    ] {
        assert_eq!(refusal(&format!("haystackctl {line}")).exit, Exit::Usage, "{line}");
    }
    assert!(refusal("haystackctl lock k sleep 1").message.contains("put `--` before the command"));
    assert!(refusal("haystackctl register k v sleep 1").message.contains("register KEY VALUE -- sleep"));
    let (Command::Lock(lock), options) = asked("haystackctl lock k --ttl 2s -- ls -h --json -- x") else {
        panic!("no lock")
    };
    assert_eq!((lock.ttl, options.json), (Duration::from_secs(2), false));
    assert_eq!(lock.command, ["ls", "-h", "--json", "--", "x"]);
}

#[test]
fn an_invalid_number_error_states_the_valid_values() {
    let events = refusal("haystackctl events --from x");
    assert!(events.message.contains("invalid event number `x`"), "{}", events.message);
    for line in ["haystackctl get k --timeout -1", "haystackctl --timeout -1 get k"] {
        let timeout = refusal(line);
        assert!(timeout.message.contains("invalid duration `-1`"), "{}", timeout.message);
    }
}

#[test]
fn command_help_states_the_caveats() {
    for (command, phrase) in [
        ("restore", "revives expired sessions"),
        ("dump", "a held lock returns"),
        ("backup", "a held lock returns"),
        ("txn", "its writes were applied"),
        ("list", "printed as JSON"),
        ("watch", "ordered only per key"),
        ("key client", "reveals values"),
    ] {
        let line = format!("haystackctl {command} --help");
        let Ok(Asked::Text(help)) = parse(line.split(' ').map(OsString::from)) else { panic!("{line}") };
        assert!(Vec::from_iter(help.split_whitespace()).join(" ").contains(phrase), "{help}");
    }
}
