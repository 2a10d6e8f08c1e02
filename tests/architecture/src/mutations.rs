//! Keeps deliberate bugs out of the algorithms (docs/internals/testing.md#mutations).

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::workspace::{code, report, root, sources};

const DECLARATIONS: &str = "daemon/common/instrument/src/mutation.rs";
/// What may precede `mutated!`. In each case, the condition is correct without this operand.
const OPERATORS: [&str; 4] = ["&& !", "|| ", "|_| !", "if !"];
/// The client lies below the crate that has the macros.
const CLIENT_HOOKS: [(&str, &str); 2] = [
    ("PayloadResent", "wire/client/src/forward.rs"),
    ("SyncedBeforeReplay", "wire/client/src/data/watcher.rs"),
];

fn product_files() -> Vec<PathBuf> {
    let mut files = sources(&root().join("daemon"));
    files.retain(|path| {
        let path = path.strip_prefix(root()).unwrap();
        !path.ends_with(DECLARATIONS) && !path.iter().any(|part| part == "tests" || part == "tests.rs")
    });
    files
}

/// Whether the `if` in the first line has an `else`.
fn has_else(lines: &[(usize, String)]) -> bool {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let first = &lines[0].1;
    let end = lines.iter().find(|(_, line)| indent(line) <= indent(first) && line.contains('}'));
    end.is_some_and(|(_, line)| line.contains("} else"))
}

#[test]
fn each_mutation_hook_is_one_line() {
    let mut breaches = Vec::new();
    for path in product_files().iter().filter(|path| !path.ends_with("mutations.rs")) {
        let lines = code(path);
        for (at, (number, line)) in lines.iter().enumerate() {
            let line = line.trim();
            let is_operand = |(start, _)| OPERATORS.iter().any(|operator| line[..start].ends_with(operator));
            let is_statement = line.starts_with("mutate!(") && line.ends_with(");");
            let advice = if !line.match_indices("mutated!(").all(is_operand)
                || line.contains("if !mutated!(") && has_else(&lines[at..])
            {
                "`mutated!` may only switch off a check; take a wrong step with `mutate!`"
            } else if line.contains("mutate!(") && !is_statement {
                "`mutate!` must be a statement of one line; move the wrong code to a mutations.rs"
            } else if line.contains("mutations::") && !is_statement && !line.starts_with("use ") {
                "call wrong code only through `mutate!`, which keeps it out of the default build"
            } else {
                continue;
            };
            breaches.push(format!("{}:{number}: {advice}", path.display()));
        }
    }
    report(&breaches);
}

#[test]
fn each_mutation_has_a_hook() {
    let mut hooked = BTreeSet::new();
    for (_, line) in product_files().iter().flat_map(|path| code(path)) {
        let hooks = ["mutated!(", "mutate!("].into_iter().flat_map(|hook| line.split(hook).skip(1));
        let names = hooks.filter_map(|rest| rest.split_once(", ")?.1.split([' ', ')']).next());
        hooked.extend(names.map(str::to_owned));
    }
    for (name, file) in CLIENT_HOOKS {
        if code(&root().join(file)).iter().any(|(_, line)| line.contains("self.is_mutated")) {
            hooked.insert(name.to_owned());
        }
    }
    let lines = code(&root().join(DECLARATIONS));
    let names = lines.iter().filter_map(|(_, line)| line.trim().strip_suffix(','));
    let mut declared = Vec::from_iter(names.filter(|name| name.chars().all(char::is_alphanumeric)));
    assert!(!declared.is_empty(), "found no mutations in {DECLARATIONS}");
    declared.retain(|name| !hooked.contains(*name));
    assert!(declared.is_empty(), "give these mutations a hook, or remove them: {declared:?}");
}
