//! Imports between the modules of one crate, which the compiler does not restrict.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::workspace::{members, report, root};

/// The modules that each module imports, each with one imported item as an example.
type Graph = BTreeMap<String, BTreeMap<String, String>>;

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
    let mut path = module.to_vec();
    let mut groups = Vec::new();
    let mut found = Vec::new();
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

/// The absolute path of every name that a module imports, keyed by the module's path and that name.
fn aliases(modules: &[(Vec<String>, String)]) -> BTreeMap<Vec<String>, Vec<String>> {
    let mut found = BTreeMap::new();
    for (module, code) in modules {
        for (at, keyword) in code.match_indices("use ") {
            let line_start = code[..at].rsplit('\n').next().unwrap();
            if !["", "pub ", "pub(crate) ", "pub(super) "].contains(&line_start) {
                continue;
            }
            for (name, path) in expand(module, &code[at + keyword.len()..]) {
                let is_local = modules.iter().any(|(other, _)| path.split_last().unwrap().1 == other);
                let has_children =
                    modules.iter().any(|(other, _)| other != module && other.starts_with(module));
                assert!(
                    !(name == "*" && is_local && has_children),
                    "a glob import in {module:?} can hide cycles among its children; list the names"
                );
                let alias = [module.as_slice(), &[name]].concat();
                // A function may have the name of a module.
                if !path.starts_with(&alias) && !modules.iter().any(|(other, _)| *other == alias) {
                    found.insert(alias, path);
                }
            }
        }
    }
    found
}

/// The imports between sibling modules at every depth. An import counts for the two siblings that contain the importing
/// module and the item's definition, however many re-exports lie in between.
fn sibling_imports(modules: &[(Vec<String>, String)]) -> Graph {
    let aliases = aliases(modules);
    let mut graph = Graph::new();
    for (module, code) in modules {
        let starts = code.match_indices("crate::").chain(code.match_indices("super::"));
        for (at, _) in starts.filter(|(at, _)| !code[..*at].ends_with([':', '_'])) {
            for (name, mut path) in expand(module, &code[at..]) {
                while let Some(len) = (1..=path.len()).find(|len| aliases.contains_key(&path[..*len])) {
                    path = [&aliases[&path[..len]], &path[len..]].concat();
                }
                if let Some(depth) = module.iter().zip(&path).position(|(from, to)| from != to) {
                    let targets = graph.entry(module[..=depth].join("::")).or_default();
                    targets.insert(path[..=depth].join("::"), name);
                }
            }
        }
    }
    graph
}

/// The imports that lie on a cycle.
fn cycles(graph: &Graph) -> Graph {
    let leads_to = |start: &String, goal: &String| {
        let mut seen = BTreeSet::new();
        let mut queue = vec![start];
        while let Some(next) = queue.pop() {
            queue.extend(graph.get(next).into_iter().flat_map(BTreeMap::keys).filter(|to| seen.insert(*to)));
        }
        seen.contains(goal)
    };
    let mut found = graph.clone();
    found.retain(|from, targets| {
        targets.retain(|to, _| leads_to(to, from));
        !targets.is_empty()
    });
    found
}

fn crate_modules(dir: &str) -> Vec<(Vec<String>, String)> {
    modules(&root().join(dir).join("src"), &[])
}

#[test]
fn cycle_detection_follows_nested_relative_and_reexported_imports() {
    let modules = [
        ("", "pub use e::{E as Renamed, F};"),
        ("a", "use crate::{d::{X, Y}, b};"),
        ("b/inner", "use super::super::c::C;"),
        ("c", "use crate::Renamed;"),
        ("d", "use x::X;\npub use y::Y;"),
        ("d/x", "use super::Y;"),
        ("d/y", "use crate::d::X;"),
        ("d/z", "use super::{Own, X};"),
        ("e", "crate::a::f();"),
    ]
    .map(|(path, code)| (path.split_terminator('/').map(str::to_owned).collect(), code.to_owned()));
    let found: Vec<_> = cycles(&sibling_imports(&modules)).into_keys().collect();
    assert_eq!(found, ["a", "b", "c", "d::x", "d::y", "e"]);
}

#[test]
fn modules_have_no_import_cycles() {
    let mut breaches = Vec::new();
    for dir in members() {
        for (from, targets) in cycles(&sibling_imports(&crate_modules(&dir))) {
            breaches
                .push(format!("{dir}: {from} imports {targets:?}; move what they share into its own module"));
        }
    }
    report(&breaches);
}

#[test]
fn election_and_paxos_do_not_import_each_other() {
    let graph = sibling_imports(&crate_modules("daemon/broadcast"));
    assert!(graph.contains_key("paxos"), "found no imports");
    for (from, to) in [("election", "paxos"), ("paxos", "election")] {
        let item = graph.get(from).and_then(|targets| targets.get(to));
        assert_eq!(item, None, "{from} imports from {to}; let the group route between them");
    }
}

#[test]
fn core_components_do_not_import_the_node() {
    for (module, code) in modules(&root().join("daemon/core/src/node"), &[]) {
        let mut words = code.split(|c: char| !c.is_alphanumeric());
        assert!(
            module[0] == "wiring" || words.all(|word| word != "Node"),
            "{module:?} names Node; that belongs in node/wiring"
        );
    }
}

#[test]
fn only_the_machine_extends_the_store() {
    for (module, code) in crate_modules("daemon/store") {
        assert!(
            !code.contains("impl Store {") || module[0] == "machine",
            "{module:?} extends Store; give the state's owner the method"
        );
    }
}

#[test]
fn only_the_wiring_extends_the_client() {
    for (module, code) in crate_modules("wire/client") {
        assert!(
            !code.contains("impl Client {") || module[0] == "client",
            "{module:?} extends Client; give the state's owner the method"
        );
    }
}
