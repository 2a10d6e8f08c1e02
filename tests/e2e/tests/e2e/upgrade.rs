//! Upgrades. This tree serves what any release has stored, runs beside the previous release, and refuses older programs.
//!
//! The tests of stored files need only the golden files. The others need released programs, which the suite `upgrade` builds.

mod commands;
mod coordination;
mod ctl;
mod deployment;
mod frozen;
mod groups;
mod installed;
mod previous;
mod records;
mod refusals;
mod starting_points;

use std::path::{Path, PathBuf};

use haystack_e2e::load::Load;
use haystack_e2e::{Cluster, linear};
use haystack_wire::level::Level;
use redis::{FromRedisValue, RedisResult};

use ctl::Ctl;

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const DURABLE: &[&str] = &["--partitions=4", "--durable=true"];
const HOUR_MS: u64 = 3_600_000;
/// The start of the keys that [`under_load`] writes.
const REGISTER_PREFIX: &str = "register-";

/// An earlier release. `tests/scripts/upgrade` builds each commit that this file names.
struct Release {
    /// Its abbreviated commit in `tests/releases`.
    commit: &'static str,
    /// The highest feature level that it supports.
    level: Level,
}

/// The only release that can run beside this tree.
const PREVIOUS: Release = Release { commit: "86f7989", level: Level::OLDEST };
/// The newest release that is refused, and the only one that can run beside the previous release.
const V0_6: Release = Release { commit: "27b3aa2", level: Level::new(8) };
/// Only an operator may raise its level, since its users may have stored keys with reserved prefixes.
const V0_1: Release = Release { commit: "1e7061b", level: Level::new(3) };

impl Release {
    fn binary(&self, name: &str) -> PathBuf {
        let dir = std::env::var_os("HAYSTACK_OLD_BINARIES")
            .expect("HAYSTACK_OLD_BINARIES is not set: run `tests/run upgrade`");
        let path = Path::new(&dir).join(self.commit).join(name);
        assert!(path.exists(), "{} is missing: run `tests/run upgrade`", path.display());
        path
    }

    /// Its `haystackctl`, for the running nodes of a cluster.
    fn ctl(&self, cluster: &Cluster) -> Ctl {
        Ctl::new(self.binary("haystackctl"), cluster)
    }
}

fn query<T: FromRedisValue>(redis: &mut redis::Connection, command: &str) -> RedisResult<T> {
    redis::Cmd::new().arg(command.split(' ').collect::<Vec<_>>()).query(redis)
}

/// Calls `act` while native clients read and write. They must get no error, and linearizable results.
fn under_load(client: &haystack_client::Options, act: impl FnOnce()) {
    let keys: Vec<String> = (0..8).map(|number| format!("{REGISTER_PREFIX}{number}")).collect();
    let load = Load::start(3, client, &keys);
    act();
    let seen = load.stop();
    assert!(seen.failures.is_empty(), "{:#?}", seen.failures);
    for key in &keys {
        linear::check(&seen.keys[key]).unwrap_or_else(|why| panic!("{key}: {why}"));
    }
}
