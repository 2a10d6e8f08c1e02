//! Kills the daemon that leads the most partitions while a word list is being loaded.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::{Child, Stdio};
use std::thread;

use haystack_e2e::{Dev, json, text, word_lines};
use haystack_kit::scaled;
use serde_json::Value;

fn status(dev: &Dev) -> Value {
    json(&dev.ctl(&["status", "--json"]))
}

fn partitions(status: &Value) -> impl Iterator<Item = &Value> {
    status["groups"].as_array().unwrap().iter().filter(|group| group["group"] != 0)
}

/// The daemon that leads most partitions.
fn busiest(dev: &Dev) -> String {
    let status = status(dev);
    let mut led: BTreeMap<String, usize> = BTreeMap::new();
    for group in partitions(&status) {
        *led.entry(group["leader"]["name"].as_str().unwrap().to_owned()).or_default() += 1;
    }
    led.into_iter().max_by_key(|(_, count)| *count).unwrap().0
}

/// Waits until at least `least` keys are stored. Panics if the load finishes first.
fn wait_for_keys(dev: &Dev, load: &mut Child, least: u64) {
    loop {
        let keys: u64 = partitions(&status(dev)).map(|group| group["keys"].as_u64().unwrap()).sum();
        if keys >= least {
            return;
        }
        assert!(load.try_wait().unwrap().is_none(), "the load ended before the daemon could be killed");
    }
}

#[test]
fn load_writes_each_key_once_when_the_busiest_leader_is_killed() {
    let mut lines = word_lines();
    lines.truncate(scaled(lines.len()));
    let input = |lines: &[Vec<u8>]| [lines.join(&b'\n'), vec![b'\n']].concat();
    let (early, late) = lines.split_at(lines.len() * 9 / 10);

    let dev = Dev::start(&["--partitions=8"]);
    let victim = busiest(&dev);
    let mut command = dev.ctl_command(&["load", "-", "--timeout", "60"]);
    let mut load =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdin = load.stdin.take().unwrap();
    // The last lines follow the kill, so that the load cannot end before it.
    thread::scope(|scope| {
        scope.spawn(|| stdin.write_all(&input(early)).unwrap());
        wait_for_keys(&dev, &mut load, lines.len() as u64 / 10);
        dev.kill(&victim);
    });
    stdin.write_all(&input(late)).unwrap();
    drop(stdin);
    let output = load.wait_with_output().unwrap();
    let said = text(&output.stderr) + &text(&output.stdout);
    assert_eq!(output.status.code(), Some(0), "{said}");
    println!("killed {victim}; {said}");

    let dump = dev.ctl(&["dump", "--timeout", "60"]);
    assert_eq!(dump.status.code(), Some(0), "{}", text(&dump.stderr));
    let mut dumped: Vec<&[u8]> =
        dump.stdout.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).collect();
    dumped.sort_unstable();
    let mut expected: Vec<&[u8]> = lines.iter().map(Vec::as_slice).collect();
    expected.sort_unstable();
    assert_eq!(dumped.len(), expected.len(), "lines");
    assert!(dumped == expected, "the dump differs from the list");

    // Each node counts its applied writes, which would reveal a retry that was applied twice.
    for name in dev.daemons.keys().filter(|name| **name != victim) {
        let status = json(&dev.ctl_at(name, &["status", "--json"]));
        let own = &status["answers"][0];
        let writes = own["counters"]["store.writes"].as_u64().unwrap();
        assert_eq!(
            (own["name"].as_str(), writes),
            (Some(name.as_str()), lines.len() as u64),
            "each key once"
        );
    }
    dev.process.until(&format!("all its replicas again, with {victim}"));
    let whole = dev.ctl(&["rolling-check", "--wait", "--timeout", "60"]);
    assert_eq!(whole.status.code(), Some(0), "{}", text(&whole.stderr));
    assert_eq!(dev.stop(), Some(0));
}
