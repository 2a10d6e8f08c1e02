//! Rules on dependencies, features and sources.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::workspace::{code, dependencies, is_under, manifest, members, report, root, sources};

/// The allowed workspace dependencies of each crate. Other test crates are unrestricted.
const DIRECTIONS: &[(&str, &[&str])] = &[
    ("wire/base", &[]),
    ("wire/link", &["haystack-base"]),
    ("wire", &["haystack-base", "haystack-link"]),
    ("daemon/broadcast", &["haystack-wire", "haystack-instrument"]),
    ("daemon/membership", &["haystack-wire", "haystack-instrument"]),
    ("daemon/store", &["haystack-wire", "haystack-instrument"]),
    ("daemon/coordinator", &["haystack-wire", "haystack-instrument"]),
    (
        "daemon/core",
        &[
            "haystack-wire",
            "haystack-instrument",
            "haystack-broadcast",
            "haystack-membership",
            "haystack-memory",
            "haystack-store",
            "haystack-coordinator",
        ],
    ),
    ("wire/socket", &["haystack-wire"]),
    (
        "daemon/resp",
        &[
            "haystack-wire",
            "haystack-commands",
            "haystack-client-core",
            "haystack-instrument",
            "haystack-memory",
            "haystack-password",
        ],
    ),
    ("daemon/commands", &["haystack-wire"]),
    ("daemon/script", &["haystack-commands"]),
    (
        "daemon/haystackd",
        &[
            "haystack-wire",
            "haystack-allocator",
            "haystack-core",
            "haystack-socket",
            "haystack-elements",
            "haystack-input",
            "haystack-client-core",
            "haystack-memory",
            "haystack-password",
            "haystack-resp",
            "haystack-script",
            "haystack-signals",
            "haystack-status",
        ],
    ),
    ("wire/client", &["haystack-wire"]),
    ("tools/client", &["haystack-wire", "haystack-client-core", "haystack-socket"]),
    (
        "tools/ctl",
        &[
            "haystack-wire",
            "haystack-console",
            "haystack-copy",
            "haystack-client",
            "haystack-elements",
            "haystack-input",
            "haystack-linear",
            "haystack-password",
            "haystack-signals",
            "haystack-status",
        ],
    ),
    ("tools/console", &["haystack-wire", "haystack-client", "haystack-signals", "haystack-status"]),
    (
        "tools/copy",
        &[
            "haystack-wire",
            "haystack-client",
            "haystack-commands",
            "haystack-console",
            "haystack-elements",
            "haystack-input",
            "haystack-signals",
            "haystack-status",
        ],
    ),
    ("daemon/common/elements", &["haystack-wire"]),
    ("daemon/common/instrument", &["haystack-wire"]),
    ("tools/linear", &[]),
    ("daemon/common/allocator", &[]),
    ("daemon/common/memory", &[]),
    ("daemon/common/password", &["haystack-input"]),
    ("daemon/common/signals", &[]),
    ("daemon/status", &["haystack-wire", "haystack-client-core", "haystack-input"]),
    ("daemon/common/input", &[]),
    (
        "tools/bench",
        &[
            "haystack-wire",
            "haystack-client",
            "haystack-core",
            "haystack-resp",
            "haystack-script",
            "haystack-socket",
            "haystack-launcher",
        ],
    ),
    ("tools/launcher", &["haystack-wire", "haystack-client"]),
    ("tests/kit", &[]),
];

/// The crates under `wire` and `daemon` that do I/O or handle wall-clock times. All others there are sans-IO.
const NOT_SANS_IO: &[&str] = &[
    "wire/socket",
    "daemon/haystackd",
    "daemon/script",
    "daemon/status",
    "daemon/common/allocator",
    "daemon/common/input",
    "daemon/common/password",
    "daemon/common/signals",
];

/// The sections of a manifest that a build without tests uses.
const SHIPPED: &[&str] = &["dependencies", "build-dependencies"];

/// APIs that protocol code must not use, each with its replacement.
const BANNED: &[(&str, &str)] = &[
    ("Instant::now", "take `now: Instant` as an argument"),
    ("SystemTime", "no decision rests on the wall clock"),
    ("std::thread", "the core is one state machine; the driver owns threads"),
    ("std::fs", "hand a Record to the driver through poll_persist"),
    ("UdpSocket", "hand datagrams to the driver through poll_transmit"),
    ("TcpStream", "the links are the only transport"),
    ("std::env", "configuration is an argument"),
    ("getrandom", "draw from the Rng that the driver seeded"),
    ("thread_rng", "draw from the Rng that the driver seeded"),
    ("RandomState", "hash maps of random order make runs differ; use BTreeMap"),
    ("wake_by_ref", "a task is resumed by its owner, never by a waker"),
];

fn sans_io_crates() -> impl Iterator<Item = String> {
    members()
        .into_iter()
        .filter(|dir| is_under(dir, &["wire", "daemon", "tests/kit"]) && !is_under(dir, NOT_SANS_IO))
}

/// The lines of a file, and of the modules that it includes by path.
fn code_with_includes(path: &Path) -> Vec<String> {
    let with_include = |(_, line): (usize, String)| match line.trim().strip_prefix("#[path = \"") {
        Some(rest) => code_with_includes(&path.with_file_name(rest.trim_end_matches("\"]"))),
        None => vec![line],
    };
    code(path).into_iter().flat_map(with_include).collect()
}

/// The dependencies of crates under `users` on crates under `forbidden`.
fn dependencies_between(users: &[&str], forbidden: &str, sections: &[&str]) -> Vec<String> {
    let mut breaches = Vec::new();
    for used in members().iter().filter(|dir| is_under(dir, &[forbidden])) {
        let name = manifest(used)["package"]["name"].as_str().unwrap().to_owned();
        for user in members().iter().filter(|dir| is_under(dir, users)) {
            if dependencies(user, sections).contains(&name) {
                breaches.push(format!(
                    "{user}/Cargo.toml: depends on {used}; move what it needs out of {forbidden}"
                ));
            }
        }
    }
    breaches
}

#[test]
fn wire_and_daemon_do_not_depend_on_tools() {
    report(&dependencies_between(&["wire", "daemon"], "tools", &[SHIPPED, &["dev-dependencies"]].concat()));
}

#[test]
fn product_code_does_not_depend_on_tests() {
    report(&dependencies_between(&["wire", "daemon", "tools"], "tests", SHIPPED));
}

#[test]
fn crates_depend_only_on_their_allowed_workspace_crates() {
    let mut breaches = Vec::new();
    for dir in members() {
        let allowed = match DIRECTIONS.iter().find(|(listed, _)| *listed == dir) {
            Some((_, allowed)) => *allowed,
            None if is_under(&dir, &["tests"]) => continue,
            None => &[],
        };
        for name in dependencies(&dir, SHIPPED) {
            if name.starts_with("haystack") && !allowed.contains(&name.as_str()) {
                breaches.push(format!("{dir}/Cargo.toml: may not depend on {name}"));
            }
        }
    }
    report(&breaches);
}

/// The workspace's lints forbid unsafe code.
#[test]
fn only_the_allocator_crate_may_contain_unsafe_code() {
    assert_eq!(manifest(".")["workspace"]["lints"]["rust"]["unsafe_code"].as_str(), Some("forbid"));
    let inherits =
        |dir: &str| manifest(dir).get("lints").is_some_and(|lints| lints.get("workspace").is_some());
    let exempt: Vec<String> = members().into_iter().filter(|dir| !inherits(dir)).collect();
    assert_eq!(exempt, ["daemon/common/allocator"]);
}

#[test]
fn every_dependency_is_used() {
    let mut breaches = Vec::new();
    for dir in members() {
        let lines: Vec<String> =
            sources(&root().join(&dir)).iter().flat_map(|path| code_with_includes(path)).collect();
        for name in dependencies(&dir, &["dependencies", "dev-dependencies"]) {
            let ident = name.replace('-', "_");
            let uses = [format!("{ident}::"), format!("use {ident} as ")];
            if !lines.iter().any(|line| uses.iter().any(|usage| line.contains(usage))) {
                breaches.push(format!("{dir}/Cargo.toml: {name} is not used; remove it"));
            }
        }
    }
    report(&breaches);
}

#[test]
fn the_default_build_has_no_fault_injection_or_mutations() {
    let args = ["tree", "--offline", "--edges", "normal", "--prefix", "none", "--format", "{p} [{f}]"];
    let output = Command::new(env!("CARGO")).args(args).current_dir(root()).output().unwrap();
    let tree = String::from_utf8(output.stdout).unwrap();
    assert!(tree.contains("haystack-core "), "{}", String::from_utf8_lossy(&output.stderr));
    let is_faulty = |line: &&str| {
        let features = line.rsplit('[').next().unwrap();
        features.contains("fault-injection") || features.contains("mutations")
    };
    report(&tree.lines().filter(is_faulty).map(str::to_owned).collect::<Vec<_>>());
}

#[test]
fn protocol_crates_have_no_io_dependency() {
    let banned = ["mio", "socket2", "getrandom", "rustix", "libc", "tokio", "signal-hook", "rand"];
    let mut breaches = Vec::new();
    for dir in sans_io_crates() {
        for name in dependencies(&dir, SHIPPED).iter().filter(|name| banned.contains(&name.as_str())) {
            breaches.push(format!("{dir}/Cargo.toml: {name} does I/O or is global; it belongs to a driver"));
        }
    }
    report(&breaches);
}

#[test]
fn protocol_code_uses_no_system_clock_os_randomness_or_io() {
    let mut breaches = Vec::new();
    for dir in sans_io_crates() {
        // That file reads the size of tests from the environment, and no simulation calls it.
        let is_simulated = |path: &PathBuf| !path.ends_with("tests/kit/src/scale.rs");
        for path in sources(&root().join(dir).join("src")).into_iter().filter(is_simulated) {
            for (number, line) in code(&path) {
                for (banned, instead) in BANNED.iter().filter(|(banned, _)| line.contains(banned)) {
                    breaches.push(format!("{}:{number}: {banned}: {instead}", path.display()));
                }
            }
        }
    }
    report(&breaches);
}

#[test]
fn libraries_open_with_their_contract_invariants_and_first_file() {
    let mut breaches = Vec::new();
    for dir in members().iter().filter(|dir| !is_under(dir, &["tests"])) {
        let Ok(text) = fs::read_to_string(root().join(dir).join("src/lib.rs")) else { continue };
        // Hidden lines of examples start like headings.
        let prose = text.split("//! ```").step_by(2).flat_map(str::lines);
        let headings: Vec<_> = prose.filter_map(|line| line.strip_prefix("//! # ")).collect();
        if !headings.starts_with(&["Contract", "Invariants", "Where to start"]) {
            breaches.push(format!(
                "{dir}/src/lib.rs: open with the headings Contract, Invariants and Where to start"
            ));
        }
    }
    report(&breaches);
}

#[test]
fn property_tests_are_seeded() {
    let mut breaches = Vec::new();
    for dir in ["wire", "daemon", "tools", "tests"] {
        for path in sources(&root().join(dir)) {
            let text = fs::read_to_string(&path).unwrap();
            let mut blocks = text.split("\nproptest! {\n").skip(1);
            let has_default = blocks.any(|block| !block.starts_with("    #![proptest_config("));
            if has_default || text.contains("ProptestConfig") && !text.contains("RngSeed::Fixed") {
                breaches.push(format!("{}: set `rng_seed` in the block's proptest_config", path.display()));
            }
        }
    }
    report(&breaches);
}

#[test]
fn structopt_color_feature_is_disabled() {
    let manifest = manifest(".");
    let structopt = &manifest["workspace"]["dependencies"]["structopt"];
    assert_eq!(structopt["default-features"].as_bool(), Some(false));
    assert!(structopt.get("features").is_none(), "its color feature drags in unmaintained crates");
}

/// Every test, fault, mutation, schedule and drill named in the tables of the fault catalog must exist in the source.
#[test]
fn names_in_the_fault_catalog_exist() {
    const CATALOG: &str = "tests/sim/src/faults.rs";
    let mut known = BTreeSet::new();
    for dir in ["wire", "daemon", "tools", "tests"] {
        for path in sources(&root().join(dir)) {
            let counts = path.ends_with("mutation.rs") || path.ends_with("faults/enabled.rs");
            for (_, line) in code(&path) {
                let line = line.trim();
                let function = line.split("fn ").nth(1).and_then(|line| line.split(['(', '<']).next());
                let quoted = line.split('"').skip(1).step_by(2);
                let variant = line.strip_suffix(',').filter(|_| counts);
                known.extend(function.into_iter().chain(quoted).chain(variant).map(str::to_owned));
            }
        }
    }
    let document = fs::read_to_string(root().join(CATALOG)).unwrap();
    let rows: Vec<&str> = document.lines().filter(|line| line.starts_with("//! |")).collect();
    assert!(!rows.is_empty(), "{CATALOG} has no tables in its module comment");
    let mut breaches = Vec::new();
    for row in rows {
        for name in row.split('`').skip(1).step_by(2).filter(|name| !known.contains(*name)) {
            breaches.push(format!("{CATALOG}: there is no {name}"));
        }
    }
    report(&breaches);
}

/// Whether a statement assigns a tuple expression to a tuple of places or patterns.
fn is_packed(statement: &str) -> bool {
    let statement = statement.strip_prefix("let ").unwrap_or(statement);
    let Some((left, right)) = statement.split_once(" = ") else { return false };
    let Some(values) = right.strip_prefix('(').and_then(|right| right.strip_suffix(");")) else {
        return false;
    };
    let mut depth = 0_usize;
    let mut has_several = false;
    for character in values.chars() {
        match character {
            '(' | '[' | '{' => depth += 1,
            // The first parenthesis closes early, as in `(a, b).min(c)`.
            ')' | ']' | '}' if depth == 0 => return false,
            ')' | ']' | '}' => depth -= 1,
            ',' if depth == 0 => has_several = true,
            _ => {}
        }
    }
    left.starts_with('(') && has_several
}

#[test]
fn packed_assignments_are_recognized() {
    assert!(is_packed("let (a, mut b) = (f(1, 2), 3);"));
    assert!(is_packed("(self.a, self.b) = (1, 2);"));
    assert!(!is_packed("let (a, b) = (c, d).min(e);"));
    assert!(!is_packed("let pair = (1, 2);"));
}

#[test]
fn each_statement_assigns_one_value() {
    let mut breaches = Vec::new();
    // The tests of golden bytes prove compatibility by staying as they were released.
    let is_golden =
        |path: &PathBuf| path.with_extension("").iter().rev().take(2).any(|name| name == "golden");
    for path in members().iter().flat_map(|dir| sources(&root().join(dir))).filter(|path| !is_golden(path)) {
        let lines = code(&path);
        for (at, (number, line)) in lines.iter().enumerate() {
            let mut statement = line.trim().to_owned();
            // rustfmt may break a long assignment after the equals sign.
            if let Some((_, next)) = lines.get(at + 1).filter(|_| statement.ends_with('=')) {
                statement = format!("{statement} {}", next.trim());
            }
            if is_packed(&statement) {
                breaches.push(format!("{}:{number}: write one assignment for each value", path.display()));
            }
        }
    }
    report(&breaches);
}

/// Each of these tests runs alone, and a busy host can fail it.
#[test]
fn few_tests_need_an_idle_host() {
    const TESTS_MAX: usize = 24;
    let mut found = Vec::new();
    for path in members().iter().flat_map(|dir| sources(&root().join(dir))) {
        let is_marked = |line: &str| line.starts_with("#[ignore = \"tests/run deadlines");
        let lines = code(&path).into_iter().filter(|(_, line)| is_marked(line.trim()));
        found.extend(lines.map(|(number, _)| format!("{}:{number}", path.display())));
    }
    assert!(
        (1..=TESTS_MAX).contains(&found.len()),
        "at most {TESTS_MAX} tests may be in the suite `deadlines`; test behavior in virtual time instead: {found:#?}"
    );
}
