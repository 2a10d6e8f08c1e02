//! Replays the seeds of every target, which include the inputs that once failed.

use std::fs;
use std::path::Path;

fn replay(target: &str, body: fn(&[u8])) {
    let seeds = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/seeds").join(target);
    let mut paths: Vec<_> = fs::read_dir(&seeds)
        .expect("the target has seeds")
        .map(|entry| entry.expect("the directory can be read").path())
        .collect();
    paths.sort();
    assert!(!paths.is_empty(), "no seeds in {}", seeds.display());
    for path in paths {
        println!("{}", path.display());
        body(&fs::read(path).expect("a seed can be read"));
    }
}

/// Declares one test for each of a module's targets.
macro_rules! replay {
    ($module:ident: $($target:ident),+) => {$(
        #[test]
        fn $target() {
            replay(stringify!($target), crate::$module::$target);
        }
    )+};
}

replay!(core: life, operations, snapshot, store);
replay!(ctl: backup, lines);
replay!(daemon: config);
replay!(link: link);
replay!(node: node);
replay!(redis: gateway, parser);
replay!(state_dir: checkpoint, directory, log, manifest);
replay!(wire: client, command, datagram, frames, keys, peer, server, stored);
