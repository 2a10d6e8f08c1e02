//! The page of JSON output. The commands build theirs with `json!`, so no Rust type describes it. The page comes from the
//! [`comments`] on the fields, which are checked against the output of real commands.

mod comments;

use std::fs;

use haystack_e2e::process::PATIENCE;
use haystack_e2e::{Cluster, binary, feed, ports, text};
use serde_json::Value;

use super::{check_page, help, table};
use comments::{Field, Object, Objects, objects};

/// Whether a type is described elsewhere, as a nested object.
fn is_nested(kind: &str) -> bool {
    kind.starts_with(char::is_uppercase)
}

/// The nested object of a field, if it has one, and the suffix of its path.
fn nested(field: &Field) -> Option<(&str, &str)> {
    let mut kinds =
        field.types.iter().map(|kind| kind.strip_prefix("array of ").map_or((&**kind, ""), |it| (it, "[]")));
    kinds.find(|(kind, _)| is_nested(kind))
}

/// One row for each field of an object and of the objects within it.
fn rows(objects: &Objects, name: &str, path: &str) -> Vec<[String; 3]> {
    let object = objects.get(name).unwrap_or_else(|| panic!("no comment begins with `JSON of {name}`"));
    let mut all = Vec::new();
    for (name, field) in &object.fields {
        let types = field.types.join(" or ");
        let types = nested(field).map_or(types.clone(), |(inner, _)| types.replace(inner, "object"));
        all.push([format!("`{path}{name}`"), types, field.meaning.clone()]);
        if let Some((inner, suffix)) = nested(field) {
            all.extend(rows(objects, inner, &format!("{path}{name}{suffix}.")));
        }
    }
    all
}

#[test]
fn the_page_of_json_output_is_current() {
    let objects = objects();
    let mut page = "# JSON output\n\n\
        This page lists what `haystackctl --json` prints, according to these [conventions](settings.md#json). The path\n\
        `nodes[].name` means the field `name` of each element of `nodes`, and `NAME` stands for several names. A field of the\n\
        type bytes is a string; if its bytes are not UTF-8, it is in base64 and its name ends with `_b64`.\n"
        .to_owned();
    let fields = || objects.values().flat_map(|object| object.fields.values());
    let is_outermost = |name: &str| !fields().filter_map(nested).any(|(inner, _)| inner == name);
    let outermost = Vec::from_iter(objects.iter().filter(|(name, _)| is_outermost(name)));
    for &(name, object) in &outermost {
        page += &format!("\n## {name}\n");
        let (first, _) = outermost.iter().find(|(_, other)| *other == object).unwrap();
        if *first != name && !object.fields.is_empty() {
            page +=
                &format!("\nThe output is the same as that of [`{first}`](#{}).\n", first.replace(' ', "-"));
            continue;
        }
        if !object.introduction.is_empty() {
            page += &format!("\n{}\n", object.introduction.trim_start());
        }
        if !object.fields.is_empty() {
            page += &table(["Field", "Type", "Meaning"], rows(&objects, name, ""));
        }
    }
    check_page("json.md", "the comments on the fields in `tools/ctl/src` and `daemon/status/src`", &page);
}

#[test]
fn the_json_of_every_command_is_described() {
    let objects = objects();
    let commands = help::commands("haystackctl");
    let names = commands.iter().filter_map(|command| command.strip_prefix("haystackctl "));
    for name in
        names.filter(|name| !commands.iter().any(|it| it.starts_with(&format!("haystackctl {name} "))))
    {
        assert!(
            objects.contains_key(name) || objects.contains_key(name.split(' ').next().unwrap()),
            "describe the JSON of `{name}` as in references/json/comments.rs, and run `tools/references`"
        );
    }
}

/// Whether a value has a type. It panics at a field of a nested object that is not as described.
fn has_type(objects: &Objects, value: &Value, kind: &str) -> bool {
    match (value, kind.strip_prefix("array of ")) {
        (Value::Array(elements), Some(kind)) => {
            elements.iter().all(|element| has_type(objects, element, kind))
        }
        (Value::Array(_), None) => kind == "array",
        (Value::Object(_), _) if is_nested(kind) => {
            check_fields(objects, value, kind);
            true
        }
        (Value::Object(_), _) => kind == "object",
        (Value::String(_), _) => kind == "string" || kind == "bytes",
        (Value::Number(number), _) => kind == "number" || kind == "integer" && !number.is_f64(),
        (Value::Bool(_), _) => kind == "boolean",
        (Value::Null, _) => kind == "null",
    }
}

fn check_fields(objects: &Objects, value: &Value, owner: &str) {
    let Object { fields, .. } = &objects[owner];
    for (name, value) in value.as_object().unwrap() {
        let types = fields.get(name).or(fields.get("NAME")).map_or(&[][..], |field| &field.types);
        assert!(
            types.iter().any(|kind| has_type(objects, value, kind)),
            "`{name}` of {owner} is {value}, but is described as {types:?}: correct its comment, and run `tools/references`"
        );
    }
}

#[test]
fn commands_print_the_described_fields_and_types() {
    let objects = objects();
    let flags = ["--partitions=2", "--replicas=1", "--durable=true", "--resp", &ports::address()];
    let cluster = Cluster::bootstrap_keyed(binary("haystackd"), 1, &flags);
    let dir = tempfile::tempdir().unwrap();
    let check = |name: &str, lines: &str| {
        assert!(!lines.is_empty(), "`{name}` printed nothing");
        lines.lines().for_each(|line| check_fields(&objects, &serde_json::from_str(line).unwrap(), name));
    };
    let run = |name: &str, command: &str, input: &str| {
        let timeout = format!("--timeout={}", PATIENCE.as_secs());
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
