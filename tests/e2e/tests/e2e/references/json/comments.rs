//! Reads the comments that describe JSON output, beside the code that builds it:
//!
//! ```text
//! json!({
//!     // JSON of `coordinator`, Leader. Any further sentences introduce the command's table.
//!     // (string or null) The name of the node.
//!     "name": name,
//!     // (array of Replica) The replicas.
//!     "replicas": replicas,
//! })
//! ```
//!
//! A heading names the commands, and the capitalized nested objects, that have the fields below it. It applies until the
//! end of its block. A field takes its name from the first string on the next line of code, unless its comment begins like
//! `(key: bytes)`. The name `NAME` stands for any. A type is `string`, `bytes`, `integer`, `number`, `boolean`, `null`,
//! `array`, `object`, a nested object, or `array of` one of these.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use haystack_e2e::root;

const SOURCES: [&str; 2] = ["tools/ctl/src", "daemon/status/src"];
const HEADING: &str = "// JSON of ";
const FIELD: &str = "// (";

/// The output of a command, or a nested object.
#[derive(Default, PartialEq)]
pub(super) struct Object {
    pub(super) introduction: String,
    pub(super) fields: BTreeMap<String, Field>,
}

#[derive(Clone, PartialEq)]
pub(super) struct Field {
    /// The alternatives.
    pub(super) types: Vec<String>,
    pub(super) meaning: String,
}

pub(super) type Objects = BTreeMap<String, Object>;

/// All described objects, by name.
pub(super) fn objects() -> Objects {
    let mut paths = Vec::from_iter(SOURCES.iter().flat_map(|dir| files(&root().join(dir))));
    paths.sort();
    let mut objects = Objects::new();
    paths.iter().for_each(|path| read(path, &mut objects));
    objects
}

fn files(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| files(&entry.unwrap().path())).collect(),
        Err(_) => Vec::from_iter(path.extension().filter(|it| *it == "rs").map(|_| path.to_owned())),
    }
}

fn read(path: &Path, objects: &mut Objects) {
    let source = fs::read_to_string(path).unwrap();
    let lines = Vec::from_iter(source.lines());
    // The headings that apply, innermost last, each with its indentation.
    let mut headings: Vec<(usize, Vec<String>)> = Vec::new();
    for (at, line) in lines.iter().enumerate().filter(|(_, line)| !line.is_empty()) {
        let place = format!("{}:{}", path.display(), at + 1);
        let indent = line.len() - line.trim_start().len();
        let line = line.trim_start();
        let following = lines[at + 1..].iter().map(|line| line.trim_start());
        let comment = |start: &str| {
            let more =
                following.clone().take_while(|line| !line.starts_with(FIELD) && !line.starts_with(HEADING));
            more.map_while(|line| line.strip_prefix("//")).fold(start.to_owned(), |text, line| text + line)
        };
        headings.retain(|(start, _)| *start <= indent);
        if let Some(start) = line.strip_prefix(HEADING) {
            let comment = comment(start);
            let (names, introduction) = comment.split_once('.').unwrap_or((&comment, ""));
            let names = Vec::from_iter(names.split(", ").map(|name| name.trim_matches('`').to_owned()));
            for name in &names {
                objects.entry(name.clone()).or_default().introduction += introduction;
            }
            headings.push((indent, names));
        } else if let Some((_, owners)) = headings.last() {
            if let Some(start) = line.strip_prefix(FIELD) {
                let code = following.clone().find(|line| !line.starts_with("//")).unwrap_or_default();
                let (name, field) = field(&comment(start), code).unwrap_or_else(|| {
                    panic!("{place}: write `// (TYPE) Meaning.` above a quoted name; see {}", file!())
                });
                for owner in owners {
                    let earlier = objects.get_mut(owner).unwrap().fields.insert(name.clone(), field.clone());
                    assert!(earlier.is_none(), "{place}: `{name}` of {owner} is described twice");
                }
            } else if let Some((name, _)) = line.strip_prefix('"').and_then(|rest| rest.split_once("\": ")) {
                assert!(
                    owners.iter().all(|owner| objects[owner].fields.contains_key(name)),
                    "{place}: write `// (TYPE) Meaning.` above `{name}`, and run `tools/references`"
                );
            }
        }
    }
}

/// Parses the comment of a field, after its opening parenthesis.
fn field(comment: &str, code: &str) -> Option<(String, Field)> {
    let (types, meaning) = comment.split_once(") ")?;
    let (name, types) = types.split_once(": ").or_else(|| Some((code.split('"').nth(1)?, types)))?;
    let types = types.split(" or ").map(str::to_owned).collect();
    Some((name.to_owned(), Field { types, meaning: meaning.to_owned() }))
}
