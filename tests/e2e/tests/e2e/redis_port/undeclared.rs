//! Scripts that use undeclared keys, and that only the real interpreter's limits can end.

use super::Store;
use super::raw::Raw;

/// Runs a test on one partition, and on many.
fn on_both_layouts(flags: &[&str], test: impl Fn(&Store)) {
    for partitions in ["1", "16"] {
        test(&Store::launch(3, &[&["--partitions", partitions], flags].concat(), |_| {}));
    }
}

/// Runs a script that declares no keys. `call` is short for `redis.call`.
fn eval(redis: &mut Raw, script: &str) -> String {
    redis.ask(&["EVAL", &format!("local call = redis.call {script}"), "0"])
}

#[test]
#[ignore = "tests/run redis"]
fn wrong_guesses_have_no_effect() {
    on_both_layouts(&["--resp-script-timeout", "200ms"], |store| {
        let mut redis = store.raw(0);
        assert_eq!(redis.ask(&["SET", "flag", "1"]), "+OK");
        for number in 1..=20 {
            assert_eq!(redis.ask(&["SETRANGE", &format!("{{big}}{number}"), "200000", "x"]), ":200001");
        }
        let scripts = [
            "assert(call('get', 'flag'))",
            "if not call('get', 'flag') then call('set', 'wrong', 1) end",
            "if not call('get', 'flag') then while true do end end",
            "if not call('get', 'flag') then local s = 'x' while true do s = s .. s end end",
            "while not call('get', 'flag') do call('rpush', 'wrong', 1) end",
            "repeat until select(2, pcall(call, 'get', 'flag')) == '1'",
            "repeat until xpcall(function() return call('keys', '*') end, tostring)",
            "repeat until redis.pcall('get', 'flag') == '1'",
            // These values are too large to be read together.
            "for i = 1, 20 do if call('get', '{big}' .. i) then break end end",
        ];
        for (count, script) in (1..).zip(scripts) {
            assert_eq!(
                eval(&mut redis, &format!("{script} return call('incr', 'runs')")),
                format!(":{count}"),
                "{script}"
            );
        }
        assert!(eval(&mut redis, "call('set', 'wrong', 1) while true do end").contains("had no effect"));
        assert_eq!(redis.ask(&["EXISTS", "wrong"]), ":0");
    });
}
