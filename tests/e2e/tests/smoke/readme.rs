//! Checks the commands in the README and the manual.
//!
//! Lines in `sh` fences run in order against a local cluster like that of `tools/dev`, on free ports. Lines in `console`
//! fences cannot run here, so only their programs and flags are checked. `tests/systemd/guide` runs those of the
//! operations guide, `tests/clients` the examples for Redis clients, and `tests/scripts/main-job` the README's failover.

use std::fs;
use std::path::Path;
use std::process::Command;

use haystack_e2e::{Dev, binary, root, text};

/// The concatenated pages at or below `path`, in name order.
fn pages(path: &Path) -> String {
    if path.is_dir() {
        let mut paths: Vec<_> = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        paths.iter().map(|path| pages(path)).collect()
    } else if path.extension().is_some_and(|extension| extension == "md") {
        fs::read_to_string(path).unwrap()
    } else {
        String::new()
    }
}

/// The lines of all code blocks tagged with `language` in the README and the manual.
fn fences(language: &str) -> Vec<String> {
    let manual = pages(&root().join("README.md")) + &pages(&root().join("docs"));
    let mut lines = Vec::new();
    let mut inside = false;
    for line in manual.lines() {
        match line.strip_prefix("```") {
            Some(begun) => inside = begun == language,
            None if inside => lines.push(line.to_owned()),
            None => {}
        }
    }
    lines
}

/// The addresses of the `tools/dev` cluster, which are also the defaults of `haystackctl`.
const README_ADDRS: [&str; 3] = ["127.0.0.1:7400", "127.0.0.1:7401", "127.0.0.1:7402"];

/// Replaces `target/quick` in a command with the directory of the binaries under test.
fn here(line: &str) -> String {
    let directory = binary("haystackd").parent().unwrap().display().to_string();
    line.replace("target/quick", &directory)
}

/// Rewrites a command to connect to `addrs` instead of [`README_ADDRS`].
fn at(addrs: &[&str], line: &str) -> String {
    let mut line = line.to_owned();
    if !line.contains("--connect") {
        line = line.replace("/haystackctl ", &format!("/haystackctl --connect {} ", README_ADDRS.join(",")));
    }
    // Substitute through placeholders, because the old and new addresses may overlap.
    for (place, addr) in README_ADDRS.iter().enumerate() {
        line = line.replace(addr, &format!("<{place}>"));
    }
    for (place, addr) in addrs.iter().enumerate() {
        line = line.replace(&format!("<{place}>"), addr);
    }
    line
}

#[test]
fn command_rewriting_changes_only_addresses() {
    let addrs = ["127.0.0.1:7401", "127.0.0.1:9", "127.0.0.1:8"];
    let all = addrs.join(",");
    assert_eq!(at(&addrs, "cmp a b"), "cmp a b");
    assert_eq!(
        at(&addrs, "x/haystackctl get a | cmp - b"),
        format!("x/haystackctl --connect {all} get a | cmp - b")
    );
    let given = "x/haystackctl --connect 127.0.0.1:7400,127.0.0.1:7402 get a";
    assert_eq!(at(&addrs, given), "x/haystackctl --connect 127.0.0.1:7401,127.0.0.1:8 get a");
}

#[test]
fn every_command_of_the_readme_succeeds() {
    let lines = fences("sh");
    assert!(lines.len() >= 20, "the manual lost its commands");
    fs::create_dir_all(root().join("target")).unwrap();
    // Reserved ports avoid a clash with a developer's own `tools/dev` cluster.
    let dev = Dev::start(&[]);
    let addrs: Vec<&str> = dev.daemons.values().map(|(addr, _)| addr.as_str()).collect();
    for line in lines {
        let run = at(&addrs, &here(&line));
        let output = Command::new("bash").args(["-c", &run]).current_dir(root()).output().unwrap();
        let said = text(&output.stdout) + &text(&output.stderr);
        assert!(output.status.success(), "`{line}` ended with {:?}:\n{said}", output.status.code());
    }
    assert_eq!(dev.stop(), Some(0));
}

#[test]
#[ignore = "tests/run e2e: builds the other programs of the workspace"]
fn console_blocks_name_existing_programs_and_flags() {
    let guide = pages(&root().join("docs/operations"));
    for line in fences("console") {
        // `tests/systemd/guide` runs the commands of the operations guide.
        if guide.lines().any(|known| known == line) {
            continue;
        }
        let words: Vec<&str> = line.split_whitespace().collect();
        let (program, rest) = match &words[..] {
            ["cargo", "run", "--release", "-p", package, "--", rest @ ..]
            | ["cargo", "run", "--profile", _, "-p", package, "--", rest @ ..] => {
                (binary(package), rest.to_vec())
            }
            ["cargo", "build", ..] => continue,
            [path, rest @ ..] if path.starts_with("target/") => {
                (binary(path.rsplit('/').next().unwrap()), rest.to_vec())
            }
            [script, ..] => {
                assert!(root().join(script).exists(), "{script} does not exist");
                continue;
            }
            [] => continue,
        };
        let mut help = String::new();
        let is_name = |word: &&&str| {
            !word.starts_with('-') && word.chars().all(|letter| letter.is_ascii_lowercase() || letter == '-')
        };
        let subcommand = rest.iter().find(is_name).copied();
        for args in [None, subcommand] {
            let output = Command::new(&program).args(args).arg("--help").output().unwrap();
            help += &text(&output.stdout);
        }
        for flag in rest.iter().filter(|word| word.starts_with("--")) {
            assert!(help.contains(flag), "`{line}`: no {flag} in the help of {}", program.display());
        }
    }
}
