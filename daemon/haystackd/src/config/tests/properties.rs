//! Runs the fuzz target's checks on generated config files.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::KEYS;

/// Values that are valid individually, and in most combinations.
const RIGHT: &[(&str, &[&str])] = &[
    ("founders", &["[\"127.0.0.1\"]", "[\"n1\", \"10.0.0.2:7500\"]"]),
    ("seeds", &["[\"127.0.0.1:7401\", \"gone.example\"]", "[\"fd00::7\", \"n6\"]"]),
    ("listen", &["\"127.0.0.1\"", "\"10.0.0.1\"", "\"[::]:7400\"", "\"239.0.0.1\""]),
    ("advertise", &["\"10.0.0.1\"", "\"n6\""]),
    ("insecure_listen_without_key", &["\"yes-i-know\""]),
    ("name", &["\"a \\\\ \\\"b\\\" # c\""]),
    ("cluster", &["\"ä\""]),
    ("zone", &["\"z = 1\""]),
    ("replicas", &["5"]),
    ("leave_on_stop", &["true", "false"]),
    ("leave_within", &["60"]),
    ("state_dir", &["\"a\\tb\\u007f\\n# c\""]),
    ("memory_limit", &["\"1536KiB\"", "9223372036854775807", "\"auto\""]),
    ("memory_share", &["\"most\"", "\"half\""]),
    ("congestion", &["\"model\""]),
    ("busy_poll", &["0", "1000"]),
    ("metrics", &["\"::1\""]),
    ("log_level", &["\"warn, links=debug\""]),
    ("log_format", &["\"json\""]),
];

/// Files of valid lines, some with one arbitrary line added.
fn files() -> impl Strategy<Value = String> {
    let line = |(key, values): &(&'static str, &'static [&'static str])| {
        let key = *key;
        prop::option::of(prop::sample::select(*values).prop_map(move |value| format!("{key} = {value}")))
    };
    let right: Vec<_> = RIGHT.iter().map(line).collect();
    let wild = "\"\\PC{0,9}\"|-?[0-9]{1,20}|\\[\"[n0-9.:]{0,9}\"\\]|true";
    let wild =
        (prop::sample::select(KEYS.to_vec()), wild).prop_map(|(key, value)| format!("{key} = {value}"));
    (right, prop::option::weighted(0.2, wild))
        .prop_map(|(right, wild)| right.into_iter().flatten().chain(wild).collect::<Vec<_>>().join("\n"))
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: haystack_kit::scaled(2000),
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(0x6861_7973),
        ..Default::default()
    })]

    #[test]
    fn any_config_round_trips_or_reports_located_errors(file in files(), noise in "\\PC*") {
        crate::fuzz::config(file.as_bytes());
        crate::fuzz::config(noise.as_bytes());
    }
}
