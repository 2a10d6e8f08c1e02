//! Finds Lua's sources. The crate `lua-src` contains them, but can only compile them unchanged, and does not tell their path.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

const WORKSPACE_MANIFEST: &str = include_str!("../../../Cargo.toml");

/// Asks Cargo for the directory of `lua-src`, which it has already fetched as a build dependency.
///
/// The question is about a package with only that dependency. For the workspace, Cargo would download the dependencies of
/// all tests. The workspace requires an exact version, so both get the same.
fn locate(out_dir: &Path) -> Result<PathBuf, Box<dyn Error>> {
    let dependency = WORKSPACE_MANIFEST.lines().find(|line| line.starts_with("lua-src = \"="));
    let dependency = dependency.ok_or("the workspace must require an exact version of lua-src")?;
    let manifest = out_dir.join("Cargo.toml");
    let package = "[workspace]\n[package]\nname = 'probe'\nedition = '2024'\n[lib]\npath = 'lib.rs'";
    fs::write(&manifest, format!("{package}\n[dependencies]\n{dependency}\n"))?;

    let mut cargo = Command::new(env::var_os("CARGO").ok_or("CARGO is not set; build with Cargo")?);
    cargo.args(["metadata", "--offline", "--format-version=1", "--filter-platform", &env::var("HOST")?]);
    let output = cargo.arg("--manifest-path").arg(&manifest).output()?;
    if !output.status.success() {
        return Err(format!("cannot locate lua-src: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let mut packages = metadata["packages"].as_array().into_iter().flatten();
    let path = packages.find(|it| it["name"] == "lua-src").and_then(|it| it["manifest_path"].as_str());
    Ok(Path::new(path.ok_or("`cargo metadata` does not list lua-src")?).with_file_name(""))
}

/// The text of each of Lua's files, by name.
pub(crate) fn read(out_dir: &Path) -> Result<BTreeMap<String, String>, Box<dyn Error>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(locate(out_dir)?.join("lua-5.1.5"))? {
        let entry = entry?;
        files.insert(entry.file_name().to_string_lossy().into_owned(), fs::read_to_string(entry.path())?);
    }
    Ok(files)
}
