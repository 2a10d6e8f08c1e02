//! Compiles Lua 5.1 from the sources in the crate `lua-src`, with the changes in `edits.rs`.

mod edits;
mod sources;

use std::collections::BTreeMap;
use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

// A dependency only so that Cargo fetches it.
use lua_src as _;

use edits::{EDITS, Edit};

/// Applies an edit, unless the sources differ from those that it was written for.
fn apply(edit: &Edit, files: &mut BTreeMap<String, String>) -> Result<(), String> {
    let Edit { file, old, new } = edit;
    let text = files.get_mut(*file).ok_or_else(|| format!("Lua has no file {file}; update edits.rs"))?;
    let count = text.matches(old).count();
    if count != 1 {
        return Err(format!("Lua's {file} contains {old:?} {count} times instead of once; update edits.rs"));
    }
    *text = text.replace(old, &new.replace("$0", old));
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build");
    let out_dir = PathBuf::from(env::var_os("OUT_DIR").ok_or("OUT_DIR is not set; build with Cargo")?);
    let mut files = sources::read(&out_dir)?;
    EDITS.iter().try_for_each(|edit| apply(edit, &mut files))?;

    let mut build = cc::Build::new();
    for (name, text) in files {
        let path = out_dir.join(&name);
        fs::write(&path, text)?;
        if name.ends_with(".c") {
            build.file(path);
        }
    }
    if env::var_os("CARGO_CFG_DEBUG_ASSERTIONS").is_some() {
        build.define("LUA_USE_APICHECK", None);
    }
    // The linker meets this library before mlua, which calls it. GNU ld would drop the files that nothing needs so far.
    build.link_lib_modifier("+whole-archive");
    build.define("LUA_USE_LINUX", None).warnings(false).try_compile("lua")?;
    Ok(())
}
