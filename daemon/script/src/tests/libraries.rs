//! The variables of function libraries.

use haystack_commands::protocol::Limit;

use super::*;

/// A library whose function `f` has this body on line 3, and whose function `read` evaluates an expression.
fn library(top_level: &str, body: &str, expression: &str) -> String {
    format!(
        "#!lua name=l\n{top_level}\nredis.register_function('f', function(keys, args) {body} end)\n\
         redis.register_function('read', function() return {expression} end)"
    )
}

#[test]
fn calls_read_the_variables_of_their_library_and_change_their_own() {
    let mut interpreter = interpreter();
    for (top_level, body) in [
        ("", "local t = {} for i = 1, 7 do t[i] = i end table.insert(t, 1) return #t - 1"),
        ("local N = 3 local function add(a) return a + N end", "return add(4)"),
        ("local function fib(n) return n < 2 and n or fib(n - 1) + fib(n - 2) end", "return fib(6) - 1"),
        ("local CODES = {a = 7}", "local out = {CODES[args[1]]} return out[1]"),
        ("local C = {limits = {max = 7}} local function get() return C.limits end", "return get().max"),
        ("local L = {{n = 3}, {n = 4}}", "local s = 0 for _, it in ipairs(L) do s = s + it.n end return s"),
        ("local L = {7, 3}", "local copy = {unpack(L)} table.sort(copy) return copy[2]"),
        ("local L = {1, 2, 3}", "return #cjson.encode(L)"),
        ("local L, n = {}, 0 for i = 1, 7 do n = n + 1 L[n] = i end", "return L[n]"),
        ("local L = {} for word in ('3 7'):gmatch('%d') do L[#L + 1] = word end", "return tonumber(L[2])"),
        ("local M = {} function M.seven() return 7 end", "return M.seven()"),
        ("", "local n = 0 local function up() n = n + 7 end up() return n"),
        ("local function counter(n) return function() n = n + 1 return n end end", "return counter(6)()"),
        (
            "local Job = {n = 0} Job.__index = Job function Job:add(n) self.n = self.n + n end",
            "local job = setmetatable({}, Job) job:add(7) return job.n",
        ),
    ] {
        let source = library(top_level, body, "1");
        for _ in 0..2 {
            let reply = call(&mut interpreter, &source, "f");
            assert_eq!(reply.as_deref(), Ok(":7\r\n"), "{top_level} / {body}");
        }
    }
}

#[test]
fn a_call_that_changes_its_library_is_aborted_with_the_line_and_leaves_no_trace() {
    const LIST: &str = "local T = {2, 1}";
    let mut interpreter = interpreter();
    for (top_level, change, is_unchanged) in [
        ("local n = 0", "n = n + 1", "n == 0"),
        ("local n = 0", "local function up() n = n + 1 end up()", "n == 0"),
        ("local cache", "cache = cache or {}", "cache == nil"),
        ("local it = ('12'):gmatch('.')", "it()", "true"),
        ("local function pack(...) return arg end local T = pack()", "T.n = 1", "T.n == 0"),
        ("local T = {inner = {}}", "T.inner.x = 1", "next(T.inner) == nil"),
        ("local T = {[{}] = 1}", "next(T).x = 1", "next((next(T))) == nil"),
        (LIST, "T[1] = nil", "T[1] == 2"),
        (LIST, "T.x = 1", "T.x == nil"),
        (LIST, "rawset(T, 1, 0)", "T[1] == 2"),
        (LIST, "table.insert(T, 1)", "#T == 2"),
        (LIST, "table.remove(T)", "#T == 2"),
        (LIST, "table.sort(T)", "T[1] == 2"),
        (LIST, "setmetatable(T, {})", "getmetatable(T) == nil"),
        (LIST, "setmetatable({}, {__newindex = T}).x = 1", "T.x == nil"),
        (LIST, "collectgarbage() collectgarbage() T.x = 1", "T.x == nil"),
    ] {
        for catcher in ["change()", "pcall(change)", "xpcall(change, type)", "xpcall(error, change)"] {
            let body = format!("redis.call('set', 'k', 1) local function change() {change} end {catcher}");
            let source = library(top_level, &body, is_unchanged);
            let error = call(&mut interpreter, &source, "f").expect_err(&body);
            assert_eq!(error.limit, Limit::Unsupported, "{body}: {error}");
            assert!(error.text.contains("user_function:3: attempt to change a library's"), "{body}: {error}");
            assert_eq!(call(&mut interpreter, &source, "read").unwrap(), ":1\r\n", "{body}");
        }
    }
}

#[test]
fn the_variables_of_a_helper_that_the_body_has_called_are_read_only_too() {
    let top_level = "local function counter(n) return function() n = n + 1 end end local up = counter(0)";
    let error = call(&mut interpreter(), &library(top_level, "up()", "1"), "f").unwrap_err();
    assert!(error.text.contains("user_function:2: attempt to change a library's"), "{error}");
}

#[test]
fn a_function_cannot_add_a_global_or_see_those_of_a_script() {
    let source = library("", "rawset(_G, 'x', 1)", "rawget(_G, 'y') or rawget(_G, 'ARGV')");
    let mut interpreter = interpreter();
    for _ in 0..2 {
        assert_eq!(run(&mut interpreter, "rawset(_G, 'y', 1) return y", Action::Run).unwrap(), ":1\r\n");
        assert_eq!(call(&mut interpreter, &source, "read").unwrap(), "$-1\r\n");
        let reply = call(&mut interpreter, &source, "f").unwrap();
        assert!(reply.starts_with("-ERR Attempt to modify a readonly table"), "{reply}");
    }
}

#[test]
fn a_failed_body_does_not_affect_other_libraries() {
    let source = library("", "redis.register_function('g', type)", "type(redis.call)");
    let mut interpreter = interpreter();
    for failure in ["error()", "local s = 'x' while true do s = s .. s end"] {
        assert_eq!(call(&mut interpreter, &source, "read").unwrap(), "$8\r\nfunction\r\n");
        let reply = run(&mut interpreter, &library(failure, "", "1"), Action::ListFunctions);
        assert!(reply.unwrap_or_else(|error| format!("-{error}")).starts_with("-ERR"), "{failure}");
    }
    assert_eq!(call(&mut interpreter, &source, "read").unwrap(), "$8\r\nfunction\r\n");
}
