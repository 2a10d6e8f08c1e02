//! Rules on `tests/suites.toml`, so that no test can drop out of all tiers. `tests/run` checks the table's form.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use toml::{Table, Value};

use crate::workspace::{code, is_under, manifest, members, report, root, sources};

const TIERS: [&str; 3] = ["gate", "full", "release"];

fn table() -> Table {
    fs::read_to_string(root().join("tests/suites.toml")).unwrap().parse().unwrap()
}

/// The words of a field, of which a missing field has none.
fn words<'a>(suite: &'a Value, field: &str) -> Vec<&'a str> {
    suite.get(field).map_or(Vec::new(), |value| value.as_str().unwrap().split_whitespace().collect())
}

#[test]
fn every_suite_belongs_to_a_tier() {
    let table = table();
    let mut breaches = Vec::new();
    for (name, suite) in &table {
        let whole = words(suite, "part_of").first().map_or(Some(suite), |whole| table.get(*whole));
        let tiers = whole.map_or(Vec::new(), |whole| words(whole, "tiers"));
        if tiers.is_empty() || !tiers.iter().all(|tier| TIERS.contains(tier)) {
            breaches
                .push(format!("[{name}]: set `tiers` to some of {TIERS:?}, or `part_of` to such a suite"));
        }
    }
    report(&breaches);
}

#[test]
fn the_budgets_of_the_gate_fit_half_an_hour_on_two_cores() {
    // The cores idle while tests wait.
    const SECONDS_MAX: i64 = 2 * 30 * 60 * 85 / 100;
    let table = table();
    let gate = table.values().filter(|suite| words(suite, "tiers").contains(&"gate"));
    let total: i64 = gate.map(|suite| suite["budget"].as_integer().unwrap()).sum();
    assert!(
        total <= SECONDS_MAX,
        "the gate has {total} s, at most {SECONDS_MAX}: move tests to the tier `full`"
    );
}

/// Whether a suite's command runs the ignored tests that name it in this package.
fn runs_ignored(name: &str, suite: &Value, package: &str) -> bool {
    suite["command"].as_str().unwrap().lines().any(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let has = |pair: [&str; 2]| words.windows(2).any(|window| window == pair);
        let covers_package = words.contains(&"--workspace") || has(["-p", package]);
        let is_upgrade = name == "upgrade" && words.contains(&"tests/scripts/upgrade");
        has(["tests/scripts/ignored", name]) && covers_package || is_upgrade
    })
}

/// The suite in `#[ignore = "tests/run SUITE"]` or `#[ignore = "tests/run SUITE: remark"]`.
fn suite_of(attribute: &str) -> Option<&str> {
    attribute.strip_prefix("#[ignore = \"tests/run ")?.strip_suffix("\"]")?.split(':').next()
}

#[test]
fn every_ignored_test_names_a_suite_that_runs_it() {
    let table = table();
    let members = members();
    let mut ignored = 0;
    let mut breaches = Vec::new();
    for dir in &members {
        let package = manifest(dir)["package"]["name"].as_str().unwrap().to_owned();
        // One crate's directory may contain those of others.
        let inner: Vec<&String> =
            members.iter().filter(|other| *other != dir && is_under(other, &[dir])).collect();
        let is_own = |path: &PathBuf| !inner.iter().any(|other| path.starts_with(root().join(other)));
        for path in sources(&root().join(dir)).into_iter().filter(is_own) {
            for (number, line) in code(&path) {
                let line = line.trim();
                let is_conditional = line.starts_with("#[cfg_attr(") && line.contains(" ignore");
                if !line.starts_with("#[ignore") && !is_conditional {
                    continue;
                }
                ignored += 1;
                let suite = suite_of(line).and_then(|name| table.get_key_value(name));
                if !suite.is_some_and(|(name, suite)| runs_ignored(name, suite, &package)) {
                    breaches.push(format!(
                        "{}:{number}: write #[ignore = \"tests/run SUITE\"], with a suite that runs the ignored tests of \
                         {package}",
                        path.display()
                    ));
                }
            }
        }
    }
    assert!(ignored > 0, "found no ignored tests");
    report(&breaches);
}

/// The executable files in the subdirectories of `tests`.
fn scripts() -> Vec<PathBuf> {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    let is_script =
        |path: &PathBuf| path.is_file() && path.metadata().unwrap().permissions().mode() & 0o100 != 0;
    entries(&root().join("tests")).flat_map(|dir| entries(&dir)).filter(is_script).collect()
}

#[test]
fn every_script_is_reached_from_the_table() {
    let mut unreached = scripts();
    assert!(!unreached.is_empty(), "found no scripts");
    // It calls the runner, and not the other way round.
    unreached.retain(|script| !script.ends_with("tests/netem/run"));
    // Two more are started by the code that `netem` and `systemd` include.
    let includes = ["tests/netem/src/kernel.rs", "tests/systemd/hosts.sh"].map(|file| root().join(file));
    let mut callers = [&[root().join("tests/suites.toml")][..], &includes].concat();
    while let Some(caller) = callers.pop() {
        let text = fs::read_to_string(&caller).unwrap();
        let lines = text.lines().filter(|line| !line.trim_start().starts_with(['#', '/']));
        let is_separator = |c: char| !c.is_alphanumeric() && !"-_./".contains(c);
        let words: Vec<&str> = lines.flat_map(|line| line.split(is_separator)).collect();
        let is_called = |script: &mut PathBuf| {
            // A script may name its siblings without their directory.
            let is_sibling = script.parent() == caller.parent();
            let name = if is_sibling {
                Path::new(script.file_name().unwrap())
            } else {
                script.strip_prefix(root()).unwrap()
            };
            words.iter().any(|word| Path::new(word).ends_with(name))
        };
        let called: Vec<PathBuf> = unreached.extract_if(.., is_called).collect();
        callers.extend(called);
    }
    let remedy =
        |script: &PathBuf| format!("{}: add a suite that runs it to tests/suites.toml", script.display());
    report(&unreached.iter().map(remedy).collect::<Vec<_>>());
}
