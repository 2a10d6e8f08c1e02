//! Reads `status` as an operator does. Each test provokes a problem, checks its claim, follows its advice, and sees it end.
//!
//! `tests/architecture/problems.toml` lists the problems with their tests. Most run in virtual time.

mod config;
mod nodes;

use haystack_e2e::Cluster;
use serde_json::Value;

/// The problems and warnings of a status.
fn lines(status: &Value) -> impl Iterator<Item = &str> {
    ["problems", "warnings"]
        .into_iter()
        .filter_map(|field| status[field].as_array())
        .flatten()
        .filter_map(Value::as_str)
}

/// Waits until `status` has a problem or a warning with this phrase, and returns it.
pub(crate) fn reported(cluster: &Cluster, phrase: &str) -> String {
    let find = |status: &Value| lines(status).find(|line| line.contains(phrase)).map(str::to_owned);
    find(&cluster.poll_json(&["status"], |status| find(status).is_some())).unwrap()
}

/// Runs the command in `advice` that begins with `start`, and returns its output. The `arguments` replace placeholders
/// such as `SIZE`.
#[track_caller]
pub(crate) fn follow(cluster: &Cluster, advice: &str, start: &str, arguments: &[&str]) -> String {
    let mut commands = advice.split('`').skip(1).step_by(2).filter_map(|it| it.strip_prefix("haystackctl "));
    let command =
        commands.find(|it| it.starts_with(start)).unwrap_or_else(|| panic!("no `{start}` in: {advice}"));
    // Some advice already has the argument.
    let is_fixed =
        |word: &&str| !word.bytes().all(|byte| byte.is_ascii_uppercase()) && !arguments.contains(word);
    cluster.order(&Vec::from_iter(command.split(' ').filter(is_fixed).chain(arguments.iter().copied())))
}

/// Waits until the cluster has no problem, and no warning with this phrase.
pub(crate) fn until_cured(cluster: &Cluster, phrase: &str) {
    cluster.poll_json(&["status"], |status| {
        status["health"] == "ok" && lines(status).all(|line| !line.contains(phrase))
    });
}
