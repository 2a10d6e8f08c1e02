//! Boundaries between the components of the daemon.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Every module below a directory, as its path and its code without comments and tests.
fn modules(dir: &Path, parent: &[String]) -> Vec<(Vec<String>, String)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let file = entry.unwrap().path();
        let name = file.file_stem().unwrap().to_str().unwrap().to_owned();
        if name == "tests" {
            continue;
        }
        let path = [parent, &[name]].concat();
        if file.is_dir() {
            found.extend(modules(&file, &path));
        } else {
            let text = fs::read_to_string(&file).unwrap();
            let lines = text.lines().take_while(|line| *line != "mod tests {");
            found.push((
                path,
                lines.map(|line| line.split("//").next().unwrap()).collect::<Vec<_>>().join("\n"),
            ));
        }
    }
    found
}

/// The absolute paths that a module's code names through `crate::` and `super::`.
fn imports(module: &[String], code: &str) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        if code[..at].ends_with("::") {
            continue;
        }
        let len = code[at..].find(|c: char| !(c.is_alphanumeric() || "_:".contains(c))).unwrap();
        let mut path = module.to_vec();
        for segment in code[at..at + len].split_terminator("::") {
            match segment {
                "crate" => path.clear(),
                "super" => drop(path.pop()),
                name => path.push(name.to_owned()),
            }
        }
        let list = code[at + len..].strip_prefix('{').map_or("", |rest| rest.split('}').next().unwrap());
        let names = list.split(',').map(|item| item.trim().split([':', ' ']).next().unwrap().to_owned());
        found.extend(names.map(|name| [&path[..], &[name]].concat()));
    }
    found
}

/// The imports between the children of `scope` that form or connect cycles.
fn cycles(modules: &[(Vec<String>, String)], scope: &[&str]) -> BTreeMap<String, BTreeSet<String>> {
    let child = |path: &[String]| path.get(scope.len()).filter(|_| path[..scope.len()] == *scope).cloned();
    let mut graph: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (module, code) in modules {
        let Some(from) = child(module) else { continue };
        let targets = imports(module, code).into_iter().filter_map(|path| child(&path));
        graph.entry(from.clone()).or_default().extend(targets.filter(|to| *to != from));
    }
    assert!(!graph.is_empty(), "no modules in {scope:?}");
    loop {
        let before = graph.clone();
        graph.retain(|name, targets| {
            targets.retain(|target| before.contains_key(target));
            !targets.is_empty() && before.values().any(|targets| targets.contains(name))
        });
        if graph == before {
            return graph;
        }
    }
}

#[test]
fn a_cycle_is_found_in_every_form_of_import() {
    let modules = [
        ("a", "use crate::{b, d};"),
        ("b/inner", "use super::super::c::C;"),
        ("c", "crate::a::f();"),
        ("d", ""),
    ]
    .map(|(path, code)| (path.split('/').map(str::to_owned).collect(), code.to_owned()));
    assert_eq!(cycles(&modules, &[]).into_keys().collect::<Vec<_>>(), ["a", "b", "c"]);
}

#[test]
fn components_have_no_import_cycles() {
    let core = modules(&root().join("daemon/core/src"), &[]);
    let daemon = modules(&root().join("daemon/haystackd/src"), &[]);
    let scopes = [&[][..], &["node"], &["node", "control"], &["directory"]];
    let found: Vec<_> =
        scopes.iter().map(|scope| cycles(&core, scope)).chain([cycles(&daemon, &[])]).collect();
    assert!(found.iter().all(BTreeMap::is_empty), "move what they share into its own module: {found:?}");
}

#[test]
fn no_component_knows_the_node() {
    for (module, code) in modules(&root().join("daemon/core/src/node"), &[]) {
        let mut words = code.split(|c: char| !c.is_alphanumeric());
        assert!(words.all(|word| word != "Node"), "{module:?} names Node; wiring belongs in node.rs");
    }
}

#[test]
fn the_default_build_has_no_fault_injection() {
    let args = ["tree", "--offline", "--edges", "normal", "--prefix", "none", "--format", "{p} [{f}]"];
    let output = Command::new(env!("CARGO")).args(args).current_dir(root()).output().unwrap();
    let tree = String::from_utf8(output.stdout).unwrap();
    let core: Vec<&str> = tree.lines().filter(|line| line.starts_with("haystack-core ")).collect();
    assert!(!core.is_empty() && core.iter().all(|line| line.contains("[]")), "{core:?}");
}
