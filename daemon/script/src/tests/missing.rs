//! What Redis's Lua environment has beyond the common libraries.

use haystack_commands::protocol::Limit;

use super::*;

#[test]
fn clock_and_gcinfo_work() {
    assert_eq!(eval("local start = os.clock() repeat until os.clock() > start return start > 0"), ":1\r\n");
    assert_eq!(eval("return gcinfo() > 0"), ":1\r\n");
}

#[test]
fn libraries_are_tables() {
    let script = "
        for _, library in ipairs({bit, cjson, cmsgpack, math, os, redis, string, struct, table}) do
          assert(type(library) == 'table' and rawget(library, (next(library))))
        end
        return 1";
    assert_eq!(eval(script), ":1\r\n");
}

#[test]
fn using_what_is_missing_aborts_a_script_or_function_even_if_it_catches_the_error() {
    let mut interpreter = interpreter();
    for (name, statement) in [
        ("coroutine", "coroutine.wrap(type)"),
        ("loadstring", "_G.loadstring('return 1')"),
        ("setfenv", "setfenv(1, {})"),
        ("acl_check_cmd", "redis.acl_check_cmd('get', 'k')"),
        ("acl_check_cmd", "local check = redis.acl_check_cmd check('get', 'k')"),
        ("acl_check_cmd", "pcall(server.acl_check_cmd, 'get', 'k')"),
        ("dump", "('').dump(type)"),
        ("decode_array_with_array_mt", "cjson.decode_array_with_array_mt(true)"),
        ("decode_array_with_array_mt", "cjson.new().decode_array_with_array_mt(true)"),
    ] {
        for catcher in ["use()", "pcall(use)", "xpcall(use, type)"] {
            let code = format!("redis.call('set', 'k', 1) local function use() {statement} end {catcher}");
            let library = format!("#!lua name=l\nredis.register_function('f', function() {code} end)");
            for result in [run(&mut interpreter, &code, Action::Run), call(&mut interpreter, &library, "f")] {
                let error = result.expect_err(&code);
                assert_eq!(error.limit, Limit::Unsupported, "{code}: {error}");
                assert!(error.text.contains(&format!("does not support `{name}`")), "{code}: {error}");
            }
        }
    }
}

#[test]
fn testing_for_a_function_is_allowed_and_other_errors_stay_ordinary() {
    let mut interpreter = interpreter();
    for (script, expected) in [
        ("if not redis.acl_check_cmd then return 1 end", ":1\r\n"),
        ("redis.typo()", "-ERR user_script:1: attempt to call field 'typo'"),
        ("os.time()", "-ERR user_script:1: attempt to call field 'time'"),
        ("return typo", "-ERR user_script:1: Script attempted to access nonexistent global variable 'typo'"),
        ("if not redis.acl_check_cmd then return pcall(cjson.decode, '{') or 2 end", ":2\r\n"),
    ] {
        let reply = run(&mut interpreter, script, Action::Run).unwrap();
        assert!(reply.starts_with(expected), "{script}: {reply}");
    }
}
