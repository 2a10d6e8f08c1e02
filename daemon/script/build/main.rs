//! Compiles Lua 5.1 from the sources in the crate `lua-src`, with the changes in `fixes.rs` and `seals.rs`.

mod edit;
mod fixes;
mod seals;
mod sources;

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

// A dependency only so that Cargo fetches it.
use lua_src as _;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build");
    let out_dir = PathBuf::from(env::var_os("OUT_DIR").ok_or("OUT_DIR is not set; build with Cargo")?);
    let mut files = sources::read(&out_dir)?;
    fixes::EDITS.iter().chain(seals::EDITS).try_for_each(|edit| edit.apply(&mut files))?;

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
