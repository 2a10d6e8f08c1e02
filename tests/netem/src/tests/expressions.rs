//! Netem expressions on the command line.

use std::process::Command;

use haystack_launcher::{binary, text};

/// Runs the program that `tests/netem/run` starts. Returns its exit status and all that it has printed.
fn run(line: &str) -> (Option<i32>, String) {
    // The program expects the daemons to be built already.
    binary("haystackd");
    let files = tempfile::tempdir().unwrap();
    let mut command = Command::new(binary("haystack-netem"));
    let output = command.args(line.split(' ')).env("TMPDIR", files.path()).output().unwrap();
    (output.status.code(), text(&output.stdout) + &text(&output.stderr))
}

/// The verdict's operations per second, those without netem, and its longest pause in milliseconds.
fn figures(printed: &str) -> [u32; 3] {
    let verdict = printed.lines().find(|line| line.starts_with("verdict:")).unwrap();
    let numbers = verdict.split([' ', '(']).filter_map(|word| word.parse().ok());
    Vec::from_iter(numbers).try_into().unwrap()
}

#[test]
#[ignore = "tests/run e2e: needs netem or User Mode Linux"]
fn the_figures_of_a_verdict_cover_only_the_time_under_the_expression() {
    let (status, printed) = run("delay 20ms 5ms loss 10%");
    assert!(printed.contains("verdict: linearizable,"), "{printed}");
    let [rate, _, pause] = figures(&printed);
    // An operation takes at least three hops of 20 ms on average, which limits eight clients to 134 per second.
    assert!(rate <= 134, "{printed}");
    // A stalled host can cause any pause, so the verdict need only agree with it.
    let is_served = pause <= 5_000;
    assert_eq!(printed.contains("linearizable, served;"), is_served, "{printed}");
    assert_eq!(status, Some(i32::from(!is_served)), "{printed}");
}

#[test]
#[ignore = "tests/run e2e: needs netem or User Mode Linux"]
fn a_network_that_loses_everything_is_linearizable_but_not_served() {
    let (status, printed) = run("loss 100%");
    assert_eq!(status, Some(1), "{printed}");
    assert!(printed.contains("verdict: linearizable, NOT served;"), "{printed}");
    let [rate, _, pause] = figures(&printed);
    // Each client may still take one reply that had arrived before the loss began.
    assert!(rate <= 1 && pause > 5_000, "{printed}");
}

#[test]
#[ignore = "tests/run e2e: needs netem or User Mode Linux"]
fn a_wrong_expression_gets_the_message_of_tc_and_an_example() {
    let (status, printed) = run("delay 20ms lose 10%");
    assert_eq!(status, Some(1), "{printed}");
    for expected in ["What is \"lose\"?", "--list", "tests/netem/run delay 20ms 5ms loss 10%"] {
        assert!(printed.contains(expected), "{printed}");
    }
}
