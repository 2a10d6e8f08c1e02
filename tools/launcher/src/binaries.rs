//! Finds the programs of the workspace, and has Cargo build them for tests.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Once;

/// The variable that names a directory with [`PROGRAMS`].
pub(crate) const PREBUILT: &str = "HAYSTACK_BINARIES";
const PROGRAMS: [&str; 2] = ["haystackd", "haystackctl"];
/// Prefixes of the variables that Cargo sets for a test. Build scripts such as ring's run again when they change.
const SET_FOR_TESTS: [&str; 3] = ["CARGO_MANIFEST_", "CARGO_PKG_", "OUT_DIR"];

/// The directory of the checkout.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

/// The directory of optimized programs that `HAYSTACK_BINARIES` names. A relative path starts at the checkout.
pub fn prebuilt() -> Option<PathBuf> {
    let dir = PathBuf::from(env::var_os(PREBUILT).filter(|dir| !dir.is_empty())?);
    Some(if dir.is_absolute() { dir } else { root().join(dir) })
}

/// The path of a program, or of `examples/NAME`, whether it exists or not.
///
/// `haystackd` and `haystackctl` may be [`prebuilt`]. Everything else has the profile of this process.
pub fn locate(name: &str) -> PathBuf {
    prebuilt().filter(|_| PROGRAMS.contains(&name)).unwrap_or_else(profile_dir).join(name)
}

/// Like [`locate`], but the program exists. Under `cargo test`, it is also up to date.
pub fn binary(name: &str) -> PathBuf {
    static BUILD_PROGRAMS: Once = Once::new();
    if name.starts_with("examples/") {
        build(&[]);
    } else if !PROGRAMS.contains(&name) {
        build(&[name]);
    } else if prebuilt().is_none() {
        BUILD_PROGRAMS.call_once(|| build(&PROGRAMS));
    }
    let path = locate(name);
    assert!(path.exists(), "{} is missing: build it first", path.display());
    path
}

/// Cargo's directory `PROFILE/build`, if this executable is a test. Tests are in `PROFILE/build/PACKAGE/HASH/out`.
fn build_dir() -> Option<PathBuf> {
    let executable = env::current_exe().unwrap();
    let out = executable.parent().filter(|dir| dir.ends_with("out"))?;
    out.ancestors().nth(3).filter(|dir| dir.ends_with("build")).map(Path::to_owned)
}

/// The directory in which Cargo puts the programs of this process's profile, such as `target/debug`.
fn profile_dir() -> PathBuf {
    build_dir().unwrap_or_else(|| env::current_exe().unwrap()).parent().unwrap().to_owned()
}

/// If Cargo runs this process as a test, builds these programs and the examples. Cargo itself builds only the programs
/// of the packages whose tests it runs.
fn build(programs: &[&str]) {
    let Some(cargo) = env::var_os("CARGO").filter(|_| build_dir().is_some()) else { return };
    let dir = profile_dir();
    let profile = if dir.ends_with("debug") { "test".as_ref() } else { dir.file_name().unwrap() };
    let mut command = Command::new(cargo);
    // Examples enable the features of dev-dependencies, so nothing is left to build after `cargo test --workspace`.
    command.args(["build", "--workspace", "--examples"]);
    command.args(programs.iter().flat_map(|name| ["--bin", name]));
    command.arg("--profile").arg(profile).arg("--target-dir").arg(dir.parent().unwrap());
    for (name, _) in env::vars_os() {
        if SET_FOR_TESTS.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    let status = command.current_dir(root()).stdin(Stdio::null()).status().unwrap();
    assert!(status.success(), "cannot build the programs under test: cargo ended with {status}");
}
