//! Boundaries between modules.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::collections::BTreeMap;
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
        if name == "tests" || file.extension().is_some_and(|extension| extension != "rs") {
            continue;
        }
        let is_parent = name == "mod" || parent.is_empty() && ["lib", "main"].contains(&&*name);
        let path = if is_parent { parent.to_vec() } else { [parent, &[name]].concat() };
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

/// Expands the path or use tree at the start of `code`, relative to `module`, into absolute paths with their local names.
fn expand(module: &[String], code: &str) -> Vec<(String, Vec<String>)> {
    let (mut path, mut groups, mut found) = (module.to_vec(), Vec::new(), Vec::new());
    let mut rest = code;
    loop {
        let end = rest.find(|c: char| !(c.is_alphanumeric() || "_:*".contains(c))).unwrap();
        for segment in rest[..end].split(':') {
            match segment {
                "" | "self" => {}
                "crate" => path.clear(),
                "super" => drop(path.pop()),
                name => path.push(name.to_owned()),
            }
        }
        rest = &rest[end..];
        if rest.starts_with('{') {
            groups.push(path.clone());
        } else {
            let alias = rest.strip_prefix(" as ").and_then(|rest| rest.split([',', ';', '}']).next());
            let name = alias.map(str::to_owned).or(path.last().cloned()).filter(|_| end > 0);
            found.extend(name.map(|name| (name, path.clone())));
            let Some(prefix) = groups.last() else { return found };
            path.clone_from(prefix);
            rest = &rest[rest.find([',', '}']).unwrap()..];
            groups.pop_if(|_| rest.starts_with('}'));
        }
        rest = rest[1..].trim_start();
    }
}

/// Finds import cycles among the child modules of `scope`. For each module on or between cycles, returns the modules
/// that it imports, each with one imported item as an example.
fn cycles(modules: &[(Vec<String>, String)], scope: &[&str]) -> BTreeMap<String, BTreeMap<String, String>> {
    let roots = modules.iter().filter(|(module, _)| module.is_empty());
    let uses = roots.flat_map(|(_, code)| code.split("use ").skip(1));
    let exports: BTreeMap<_, _> = uses.flat_map(|tree| expand(&[], tree)).collect();
    assert!(!exports.contains_key("*"), "a glob import in a crate root can hide cycles; list the names");
    let child = |path: &[String]| path.get(scope.len()).filter(|_| path[..scope.len()] == *scope).cloned();
    let mut graph: BTreeMap<String, BTreeMap<String, String>> = BTreeMap::new();
    for (module, code) in modules {
        let Some(from) = child(module) else { continue };
        let targets = graph.entry(from.clone()).or_default();
        let starts = code.match_indices("crate::").chain(code.match_indices("super::"));
        for (at, _) in starts.filter(|(at, _)| !code[..*at].ends_with("::")) {
            for (name, path) in expand(module, &code[at..]) {
                let to = child(exports.get(&path[0]).unwrap_or(&path));
                targets.extend(to.filter(|to| *to != from).map(|to| (to, name)));
            }
        }
    }
    assert!(scope.is_empty() || !graph.is_empty(), "no modules in {scope:?}");
    loop {
        let before = graph.clone();
        graph.retain(|name, targets| {
            targets.retain(|target, _| before.contains_key(target));
            !targets.is_empty() && before.values().any(|targets| targets.contains_key(name))
        });
        if graph == before {
            return graph;
        }
    }
}

#[test]
fn cycle_detection_follows_nested_relative_and_reexported_imports() {
    let modules = [
        ("", "pub use e::{E as Renamed, F};"),
        ("a", "use crate::{d::{X, Y}, b};"),
        ("b/inner", "use super::super::c::C;"),
        ("c", "use crate::Renamed;"),
        ("d", ""),
        ("e", "crate::a::f();"),
    ]
    .map(|(path, code)| (path.split_terminator('/').map(str::to_owned).collect(), code.to_owned()));
    assert_eq!(cycles(&modules, &[]).into_keys().collect::<Vec<_>>(), ["a", "b", "c", "e"]);
}

#[test]
fn modules_have_no_import_cycles() {
    let manifest: toml::Table = fs::read_to_string(root().join("Cargo.toml")).unwrap().parse().unwrap();
    let members = manifest["workspace"]["members"].as_array().unwrap();
    let crates = members.iter().map(|dir| (dir.as_str().unwrap(), &[][..]));
    let nested =
        [&["node"][..], &["node", "control"], &["directory"], &["store"]].map(|scope| ("daemon/core", scope));
    let layers = [&["protocol"][..], &["commands"], &["execution"], &["connections"]]
        .map(|scope| ("daemon/resp", scope));
    let mut found = Vec::new();
    for (dir, scope) in crates.chain(nested).chain(layers) {
        let graph = cycles(&modules(&root().join(dir).join("src"), &[]), scope);
        if !graph.is_empty() {
            found.push(format!("{dir} {scope:?}: {graph:?}"));
        }
    }
    assert!(found.is_empty(), "move what these modules share into its own module:\n{}", found.join("\n"));
}

#[test]
fn core_components_do_not_import_the_node() {
    for (module, code) in modules(&root().join("daemon/core/src/node"), &[]) {
        let mut words = code.split(|c: char| !c.is_alphanumeric());
        assert!(words.all(|word| word != "Node"), "{module:?} names Node; wiring belongs in node.rs");
    }
}

#[test]
fn store_components_import_each_other_directly() {
    let modules = modules(&root().join("daemon/core/src/store"), &["store".to_owned()]);
    for (module, code) in &modules {
        let starts = code.match_indices("crate::").chain(code.match_indices("super::"));
        let paths = starts
            .filter(|(at, _)| !code[..*at].ends_with("::"))
            .flat_map(|(at, _)| expand(module, &code[at..]));
        for (name, path) in paths.filter(|(_, path)| path.len() > 1 && path[0] == "store") {
            let is_direct = modules.iter().any(|(other, _)| other[1] == path[1]);
            assert!(is_direct, "{module:?} imports {name} through store.rs, which can hide a cycle");
        }
        let extends_store = code.contains("impl Store {");
        assert!(
            !extends_store || module[1] == "machine",
            "{module:?} extends Store; give the state's owner the method"
        );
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
