//! Links and citations must name files and headings that exist, and the README and the manual must stay short enough to
//! read.

use std::fs;
use std::path::{Path, PathBuf};

use crate::workspace::root;

/// The manual's location in the repository and in the Debian package.
const MANUAL_PREFIXES: [&str; 2] = ["docs/", "usr/share/doc/stormy-haystack/"];

/// The most words that the manual's written pages may have together, counted as by `wc -w`.
const WORDS_MAX: usize = 46_000;
/// The most words that the README may have, counted in the same way.
const README_WORDS_MAX: usize = 900;
/// The pages that `tools/references` generates, which do not count.
const GENERATED: [&str; 5] = ["cli.md", "config.md", "json.md", "metrics.md", "redis-commands.md"];

/// The text files below `dir` with their contents, without build output and fuzzing inputs.
fn text_files(dir: &Path) -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if [".git", "target", "node_modules", "corpus", "artifacts", "seeds"]
            .iter()
            .any(|name| path.ends_with(name))
        {
            continue;
        }
        if path.is_dir() {
            files.extend(text_files(&path));
        } else if let Ok(text) = fs::read_to_string(&path) {
            files.push((path, text));
        }
    }
    files
}

/// The lines of a Markdown page outside its code fences.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    page.split("\n```").step_by(2).flat_map(str::lines)
}

/// The anchor that GitHub generates for a heading.
fn anchor(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    title.chars().filter(|&c| c.is_alphanumeric() || "-_".contains(c)).collect()
}

/// Whether `link`, a relative path with an optional anchor, is valid on the page `from`.
fn resolves(from: &Path, link: &str) -> bool {
    let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { from.to_owned() } else { from.parent().unwrap().join(file) };
    if fragment.is_empty() {
        return target.exists();
    }
    fs::read_to_string(target)
        .is_ok_and(|page| prose(&page).any(|line| line.starts_with('#') && anchor(line) == fragment))
}

/// The paths that `line` cites, relative to the manual.
fn citations(line: &str) -> impl Iterator<Item = &str> {
    line.split(|c: char| !c.is_ascii_alphanumeric() && !"/._-#:".contains(c))
        .filter(|word| !word.contains("://"))
        .filter_map(|word| MANUAL_PREFIXES.iter().find_map(|prefix| word.split_once(prefix)))
        .map(|(_, path)| path.trim_end_matches(['.', ':']))
        // The package keeps its license beside the manual.
        .filter(|path| *path != "copyright")
}

fn is_source(word: &&str) -> bool {
    ["wire/", "daemon/", "tools/", "tests/"].iter().any(|dir| word.starts_with(dir))
}

#[test]
fn relative_links_resolve() {
    let mut checked = 0;
    let mut broken = Vec::new();
    for (path, text) in text_files(&root()) {
        if path.extension().is_none_or(|extension| extension != "md") {
            continue;
        }
        let links =
            prose(&text).flat_map(|line| line.split("](").skip(1)).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains(':')) {
            checked += 1;
            if !resolves(&path, link) {
                broken.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(checked > 0, "found no links");
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn cited_pages_exist() {
    let index = root().join("docs/README.md");
    let mut checked = 0;
    let mut broken = Vec::new();
    for (path, text) in text_files(&root()) {
        // Man pages escape their hyphens.
        let text = text.replace("\\-", "-");
        for (number, line) in text.lines().enumerate() {
            for cited in citations(line) {
                checked += 1;
                if !resolves(&index, cited) {
                    broken.push(format!("{}:{}: {cited}", path.display(), number + 1));
                }
            }
        }
    }
    assert!(checked > 0, "found no citations");
    assert!(broken.is_empty(), "not in the manual:\n{}", broken.join("\n"));
}

#[test]
fn source_paths_in_the_manual_exist() {
    let mut broken = Vec::new();
    for (path, text) in text_files(&root().join("docs")) {
        let quoted = prose(&text).flat_map(|line| line.split('`').skip(1).step_by(2));
        // Capitals and asterisks mark placeholders.
        let is_literal = |word: &&str| !word.contains(|c: char| c.is_uppercase() || c == '*');
        for source in quoted.filter_map(|code| code.split(' ').next()).filter(is_source).filter(is_literal) {
            if !root().join(source).exists() {
                broken.push(format!("{}: {source}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "not in the repository:\n{}", broken.join("\n"));
}

#[test]
fn source_files_cited_in_comments_exist() {
    let mut checked = 0;
    let mut broken = Vec::new();
    for (path, text) in text_files(&root()) {
        let comments = text.lines().filter(|line| line.trim_start().starts_with("//"));
        let words =
            comments.flat_map(|line| line.split(|c: char| !c.is_ascii_alphanumeric() && !"/._-".contains(c)));
        for cited in words.map(|word| word.trim_end_matches('.')).filter(is_source) {
            if cited.ends_with(".rs") {
                checked += 1;
                if !root().join(cited).exists() {
                    broken.push(format!("{}: {cited}", path.display()));
                }
            }
        }
    }
    assert!(checked > 0, "found no citations");
    assert!(broken.is_empty(), "not in the repository:\n{}", broken.join("\n"));
}

#[test]
fn the_manual_stays_within_its_word_limit() {
    let generated = GENERATED.map(|name| root().join("docs/reference").join(name));
    let words: usize = text_files(&root().join("docs"))
        .iter()
        .filter(|(path, _)| path.extension().is_some_and(|extension| extension == "md"))
        .filter(|(path, _)| !generated.contains(path))
        .map(|(_, text)| text.split_whitespace().count())
        .sum();
    assert!(words > 0, "found no pages");
    assert!(
        words <= WORDS_MAX,
        "the manual has {words} written words, over its limit of {WORDS_MAX}: state each fact once, and move the \
         details of a single module to its rustdoc"
    );
}

#[test]
fn the_readme_stays_within_its_word_limit() {
    let words = fs::read_to_string(root().join("README.md")).unwrap().split_whitespace().count();
    assert!(
        words <= README_WORDS_MAX,
        "the README has {words} words, over its limit of {README_WORDS_MAX}: move what a new user does not need in \
         the first five minutes to the manual"
    );
}

#[test]
fn missing_files_and_headings_are_detected() {
    let readme = root().join("README.md");
    assert!(resolves(&readme, "#install-a-node"));
    assert!(!resolves(&readme, "#no-such-heading"));
    assert!(!resolves(&readme, "no-such-page.md"));
}
