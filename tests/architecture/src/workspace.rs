//! Reads the workspace's manifests and sources.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

/// The Rust files in a directory, and the module file beside it.
pub(crate) fn sources(dir: &Path) -> Vec<PathBuf> {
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
pub(crate) fn code(path: &Path) -> Vec<(usize, String)> {
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().enumerate();
    lines
        .map(|(at, line)| (at + 1, line.split("//").next().unwrap_or_default().to_owned()))
        .filter(|(_, line)| !line.trim().is_empty())
        .collect()
}

/// A line of code, in a file whose path is relative to the root.
pub(crate) struct Line {
    pub(crate) file: String,
    pub(crate) number: usize,
    pub(crate) text: String,
}

/// The code of the daemon, the libraries and the tools, without comments and tests.
pub(crate) fn product_code() -> impl Iterator<Item = &'static Line> {
    static LINES: LazyLock<Vec<Line>> = LazyLock::new(|| {
        let mut lines = Vec::new();
        for path in ["daemon", "tools", "wire"].iter().flat_map(|dir| sources(&root().join(dir))) {
            let file = path.strip_prefix(root()).unwrap().to_str().unwrap();
            if !file.contains("/tests/") && !file.ends_with("tests.rs") {
                let shipped = code(&path).into_iter().take_while(|(_, text)| text != "mod tests {");
                lines.extend(shipped.map(|(number, text)| Line { file: file.to_owned(), number, text }));
            }
        }
        lines
    });
    LINES.iter()
}

pub(crate) fn report(breaches: &[String]) {
    assert!(breaches.is_empty(), "\n{}\n", breaches.join("\n"));
}

/// The manifest in a directory, which is relative to the root.
pub(crate) fn manifest(dir: &str) -> toml::Table {
    fs::read_to_string(root().join(dir).join("Cargo.toml")).unwrap().parse().unwrap()
}

/// The directories of the workspace's crates.
pub(crate) fn members() -> Vec<String> {
    let workspace = manifest(".");
    let members = workspace["workspace"]["members"].as_array().unwrap();
    members.iter().map(|dir| dir.as_str().unwrap().to_owned()).collect()
}

/// The packages that a crate lists in these sections of its manifest, for any target.
pub(crate) fn dependencies(dir: &str, sections: &[&str]) -> Vec<String> {
    let manifest = manifest(dir);
    let targets = manifest.get("target").and_then(toml::Value::as_table).into_iter().flatten();
    let tables = targets.filter_map(|(_, target)| target.as_table()).chain([&manifest]);
    let lists = tables.flat_map(|table| sections.iter().filter_map(|section| table.get(*section)));
    lists.flat_map(|list| list.as_table().unwrap().keys().cloned()).collect()
}

/// Whether a crate's directory is, or lies below, one of these.
pub(crate) fn is_under(dir: &str, parents: &[&str]) -> bool {
    parents.iter().any(|parent| Path::new(dir).starts_with(parent))
}
