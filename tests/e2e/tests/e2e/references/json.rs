//! Checks the page of JSON output against the real commands. A unit test of `haystackctl` generates it from their types.

use std::collections::BTreeMap;
use std::fs;

use haystack_e2e::process::TIMEOUT;
use haystack_e2e::{Cluster, binary, feed, ports, root, text};
use serde_json::Value;

use super::help;

/// The documented type of each field, by its path.
type Fields = BTreeMap<String, String>;

/// The table of each command.
fn tables() -> BTreeMap<String, Fields> {
    let page = fs::read_to_string(root().join("docs/reference/json.md")).unwrap();
    let field = |row: &str| {
        let (path, cells) = row.strip_prefix("| `")?.split_once("` | ")?;
        Some((path.to_owned(), cells.split_once(" | ")?.0.to_owned()))
    };
    let mut tables = BTreeMap::<String, Fields>::new();
    for (name, body) in page.split("\n## ").skip(1).filter_map(|section| section.split_once('\n')) {
        let fields = match body.split_once("the same as that of [`") {
            Some((_, link)) => tables[link.split('`').next().unwrap()].clone(),
            None => body.lines().filter_map(field).collect(),
        };
        tables.insert(name.to_owned(), fields);
    }
    tables
}

#[test]
fn the_json_of_every_command_is_described() {
    let tables = tables();
    let commands = help::commands("haystackctl");
    let names = commands.iter().filter_map(|command| command.strip_prefix("haystackctl "));
    for name in
        names.filter(|name| !commands.iter().any(|it| it.starts_with(&format!("haystackctl {name} "))))
    {
        assert!(
            tables.contains_key(name) || tables.contains_key(name.split(' ').next().unwrap()),
            "list the output of `{name}` in tools/ctl/src/commands/tests/references.rs, and run `tools/references`"
        );
    }
}

/// Whether the value at `path` has a type. It panics at a field of a nested object that is not as described.
fn has_type(fields: &Fields, path: &str, value: &Value, kind: &str) -> bool {
    match (value, kind.strip_prefix("array of ")) {
        (Value::Array(elements), Some(kind)) => {
            elements.iter().all(|element| has_type(fields, &format!("{path}[]"), element, kind))
        }
        (Value::Array(_), None) => kind == "array",
        (Value::Object(_), _) => {
            let prefix = format!("{path}.");
            if fields.keys().any(|path| path.starts_with(&prefix)) {
                check_fields(fields, &prefix, value);
            }
            kind == "object"
        }
        (Value::String(_), _) => kind == "string" || kind == "bytes",
        (Value::Number(number), _) => kind == "number" || kind == "integer" && !number.is_f64(),
        (Value::Bool(_), _) => kind == "boolean",
        (Value::Null, _) => kind == "null",
    }
}

fn check_fields(fields: &Fields, prefix: &str, object: &Value) {
    for (name, value) in object.as_object().unwrap() {
        let row = [name, "NAME"].iter().find_map(|name| fields.get_key_value(&format!("{prefix}{name}")));
        let (path, types) = row.unwrap_or_else(|| panic!("`{prefix}{name}` is not described: {object}"));
        assert!(
            types.split(" or ").any(|kind| has_type(fields, path, value, kind)),
            "`{path}` is described as {types}: {object}"
        );
    }
}

#[test]
fn commands_print_the_described_fields_and_types() {
    let tables = tables();
    let flags = ["--partitions=2", "--replicas=1", "--durable=true", "--resp", &ports::address()];
    let cluster = Cluster::bootstrap_keyed(binary("haystackd"), 1, &flags);
    let dir = tempfile::tempdir().unwrap();
    let check = |name: &str, lines: &str| {
        assert!(!lines.is_empty(), "`{name}` printed nothing");
        lines.lines().for_each(|line| check_fields(&tables[name], "", &serde_json::from_str(line).unwrap()));
    };
    let run = |name: &str, command: &str, input: &str| {
        let timeout = format!("--timeout={}", TIMEOUT.as_secs());
        let words = Vec::from_iter(["--json", &timeout].into_iter().chain(command.split_whitespace()));
        check(name, &text(&feed(cluster.ctl_command(&words).current_dir(&dir), input.as_bytes()).stdout));
    };
    run("load", "load -", "{\"key\":\"list\",\"type\":\"list\",\"elements\":[\"a\"]}\n{\"key\":1}\n");
    let operations =
        ["incr", "get", "ttl", "persist", "delete"].map(|op| format!(r#"{{"op":"{op}","key":"n"}}"#));
    run(
        "txn",
        "txn",
        &format!(r#"{{"then":[{{"op":"put","key":"n","value":"1"}},{}]}}"#, operations.join(",")),
    );
    for (name, arguments) in [
        ("put", "k v --ttl 1h"),
        ("get", "k --stale"),
        ("get", "list"),
        ("cas", "new --absent v"),
        ("cas", "list --absent v"),
        ("incr", "n"),
        ("ttl", "k"),
        ("expire", "n 1h"),
        ("persist", "n"),
        ("list", ""),
        ("dump", ""),
        ("backup", "backup"),
        ("delete", "k"),
        ("delete --prefix", "n"),
        ("restore --prefix", "n backup"),
        ("cache add", "--db 1"),
        ("cache list", ""),
        ("user add", "web"),
        ("user list", ""),
        ("config get", ""),
        ("status", ""),
        ("top", ""),
        ("members", ""),
        ("addresses", ""),
        ("partitions", ""),
        ("coordinator", ""),
        ("where", "k"),
        ("rolling-check", ""),
        ("upgrade finalize", ""),
        ("verify", "--duration 100ms --history history"),
        ("split", "1 --wait"),
        ("plans --wait", ""),
        ("events", ""),
        ("init", "--redis 127.0.0.1 --dir config"),
        ("key new", ""),
    ] {
        run(name, &format!("{name} {arguments}"), "");
    }
    run("plans", "split 2 --plan", "");
    // There is nothing to recover.
    run("Failure", "recover", "");
    check("verify --history", &fs::read_to_string(dir.path().join("history")).unwrap());
}
