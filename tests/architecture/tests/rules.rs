//! Workspace rules. Each violation is reported with its location and remedy.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The allowed workspace dependencies of each crate. Other test crates are unrestricted.
const DIRECTIONS: &[(&str, &[&str])] = &[
    ("wire/base", &[]),
    ("wire/link", &["haystack-base"]),
    ("wire", &["haystack-base", "haystack-link"]),
    ("daemon/core", &["haystack-wire"]),
    ("wire/socket", &["haystack-wire"]),
    ("daemon/resp", &["haystack-wire", "haystack-client-core", "haystack-password"]),
    ("daemon/script", &["haystack-resp"]),
    (
        "daemon/haystackd",
        &[
            "haystack-wire",
            "haystack-core",
            "haystack-socket",
            "haystack-elements",
            "haystack-input",
            "haystack-client-core",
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
            "haystack-client",
            "haystack-elements",
            "haystack-input",
            "haystack-linear",
            "haystack-password",
            "haystack-signals",
            "haystack-status",
        ],
    ),
    ("daemon/common/elements", &["haystack-wire"]),
    ("tools/linear", &[]),
    ("daemon/common/password", &[]),
    ("daemon/common/signals", &[]),
    ("daemon/status", &["haystack-wire", "haystack-client-core", "haystack-input"]),
    ("daemon/common/input", &[]),
    (
        "tools/bench",
        &["haystack-wire", "haystack-client", "haystack-core", "haystack-socket", "haystack-launcher"],
    ),
    ("tools/launcher", &["haystack-wire", "haystack-client"]),
    ("tests/kit", &[]),
];

/// Core modules that must not import each other. They communicate only through `node` and `group`.
const SIBLINGS: &[&str] = &["membership", "election", "broadcast", "store", "directory"];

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
    ("async fn", "the core is sans-IO: handle_*, poll_*"),
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

/// The Rust files in a directory, and the module file beside it.
fn sources(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::from_iter(Some(dir.with_extension("rs")).filter(|file| file.exists()));
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() && path.file_name().is_none_or(|name| name != "target") {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found.sort();
    found.dedup();
    found
}

/// Lines of code with their numbers, comments left out.
fn code(path: &Path) -> Vec<(usize, String)> {
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().enumerate();
    lines
        .map(|(at, line)| (at + 1, line.split("//").next().unwrap_or_default().to_owned()))
        .filter(|(_, line)| !line.trim().is_empty())
        .collect()
}

/// The lines of a file, and of the modules that it includes by path.
fn code_with_includes(path: &Path) -> Vec<String> {
    let with_include = |(_, line): (usize, String)| match line.trim().strip_prefix("#[path = \"") {
        Some(rest) => code_with_includes(&path.with_file_name(rest.trim_end_matches("\"]"))),
        None => vec![line],
    };
    code(path).into_iter().flat_map(with_include).collect()
}

fn report(breaches: &[String]) {
    assert!(breaches.is_empty(), "\n{}\n", breaches.join("\n"));
}

#[test]
fn crates_depend_only_on_their_allowed_workspace_crates() {
    let mut breaches = Vec::new();
    for (dir, allowed) in DIRECTIONS {
        let manifest = fs::read_to_string(root().join(dir).join("Cargo.toml")).unwrap();
        let manifest: toml::Table = manifest.parse().unwrap();
        let targets = manifest.get("target").and_then(toml::Value::as_table).into_iter().flatten();
        let conditional = targets.map(|(_, target)| target.get("dependencies"));
        let sections = ["dependencies", "build-dependencies"].map(|section| manifest.get(section));
        for dependencies in
            sections.into_iter().chain(conditional).flatten().filter_map(toml::Value::as_table)
        {
            for name in dependencies.keys().filter(|name| name.starts_with("haystack")) {
                if !allowed.contains(&name.as_str()) {
                    breaches.push(format!("{dir}/Cargo.toml: may not depend on {name}"));
                }
            }
        }
    }
    report(&breaches);
}

#[test]
fn every_dependency_is_used() {
    let read = |path: PathBuf| fs::read_to_string(path).unwrap().parse::<toml::Table>().unwrap();
    let workspace = read(root().join("Cargo.toml"));
    let mut breaches = Vec::new();
    for dir in workspace["workspace"]["members"].as_array().unwrap().iter().map(|dir| dir.as_str().unwrap()) {
        let manifest = read(root().join(dir).join("Cargo.toml"));
        let lines: Vec<String> =
            sources(&root().join(dir)).iter().flat_map(|path| code_with_includes(path)).collect();
        let targets = manifest.get("target").and_then(toml::Value::as_table).into_iter().flatten();
        let conditional = targets.map(|(_, target)| target.get("dependencies"));
        let sections = ["dependencies", "dev-dependencies"].map(|section| manifest.get(section));
        for name in
            sections.into_iter().chain(conditional).flatten().flat_map(|it| it.as_table().unwrap().keys())
        {
            let uses =
                [format!("{}::", name.replace('-', "_")), format!("use {} as ", name.replace('-', "_"))];
            if !lines.iter().any(|line| uses.iter().any(|usage| line.contains(usage))) {
                breaches.push(format!("{dir}/Cargo.toml: {name} is not used; remove it"));
            }
        }
    }
    report(&breaches);
}

#[test]
fn protocol_crates_have_no_io_dependency() {
    let mut breaches = Vec::new();
    for dir in ["wire", "wire/base", "wire/link", "wire/client", "daemon/core", "daemon/resp"] {
        let manifest = fs::read_to_string(root().join(dir).join("Cargo.toml")).unwrap();
        let manifest: toml::Table = manifest.parse().unwrap();
        let dependencies = manifest["dependencies"].as_table().unwrap();
        for banned in ["mio", "socket2", "getrandom", "rustix", "libc", "tokio", "signal-hook", "rand"] {
            if dependencies.contains_key(banned) {
                breaches.push(format!(
                    "{dir}/Cargo.toml: {banned} does I/O or is global; it belongs to a driver"
                ));
            }
        }
    }
    report(&breaches);
}

#[test]
fn core_components_do_not_import_each_other() {
    let mut breaches = Vec::new();
    for part in SIBLINGS {
        let dir = root().join("daemon/core/src").join(part);
        if !dir.is_dir() {
            continue;
        }
        for path in sources(&dir) {
            for (number, line) in code(&path) {
                for sibling in SIBLINGS.iter().filter(|sibling| *sibling != part) {
                    if line.contains(&format!("crate::{sibling}")) {
                        breaches.push(format!(
                            "{}:{number}: {part} names {sibling}; let group or node route between them",
                            path.display()
                        ));
                    }
                }
            }
        }
    }
    report(&breaches);
}

#[test]
fn protocol_code_uses_no_system_clock_os_randomness_or_io() {
    let mut breaches = Vec::new();
    for dir in [
        "wire/src",
        "wire/base/src",
        "wire/link/src",
        "daemon/core/src",
        "daemon/resp/src",
        "wire/client/src",
        "tests/kit/src",
    ] {
        for path in sources(&root().join(dir)) {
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
    let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let manifest: toml::Table = manifest.parse().unwrap();
    let structopt = &manifest["workspace"]["dependencies"]["structopt"];
    assert_eq!(structopt["default-features"].as_bool(), Some(false));
    assert!(structopt.get("features").is_none(), "its color feature drags in unmaintained crates");
}

/// Every test, fault, mutation, schedule and drill named in the tables of `docs/internals/faults.md` must exist in the
/// source.
#[test]
fn names_in_the_fault_catalog_exist() {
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
    let document = fs::read_to_string(root().join("docs/internals/faults.md")).unwrap();
    let mut breaches = Vec::new();
    for row in document.lines().filter(|line| line.starts_with('|')) {
        for name in row.split('`').skip(1).step_by(2).filter(|name| !known.contains(*name)) {
            breaches.push(format!("docs/internals/faults.md: there is no {name}"));
        }
    }
    report(&breaches);
}
