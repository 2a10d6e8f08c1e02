use bytes::Bytes;
use haystack_commands::context::Context;
use haystack_commands::protocol::Protocol;
use haystack_commands::script::{Action, Call, Scope, Supply};
use haystack_wire::grant::Grant;

use super::*;
use crate::Interpreter;

fn interpreter() -> Interpreter {
    Interpreter::new(Rc::new(|_| Supply::default())).unwrap()
}

fn run(interpreter: &mut Interpreter, source: &str, action: Action) -> String {
    let source = Bytes::from(source.to_owned());
    let scope =
        Scope::new(Context { value_limit: 1 << 20, ..Context::default() }, "default", &Grant::unrestricted());
    let arguments = vec!["a".into()];
    let call = Call {
        hash: Hash::of(&source),
        source,
        action,
        keys: Vec::new(),
        arguments,
        protocol: Protocol::V2,
        scope,
    };
    String::from_utf8(interpreter.run(call).unwrap().reply.unwrap().into()).unwrap()
}

/// Calls a function with this body three times, and returns its one reply, and whether one instance has served all calls.
fn call_thrice(top_level: &str, body: &str) -> (String, bool) {
    // A function's address identifies its instance, while the first one is kept alive.
    let source = format!(
        "#!lua name=l\n{top_level}\nlocal function marker() end\n\
         redis.register_function('f', function(keys, args) {body} end)\n\
         redis.register_function{{function_name='id', callback=function() return tostring(marker) end}}"
    );
    let mut interpreter = interpreter();
    let mut call = |name: &'static str| run(&mut interpreter, &source, Action::CallFunction(name.into()));
    let [(first, first_id), others @ ..] = [(); 3].map(|()| (call("f"), call("id")));
    assert!(
        others.iter().all(|(reply, _)| *reply == first),
        "{top_level} / {body}: {first}, then {others:?}"
    );
    (first, others.iter().all(|(_, id)| *id == first_id))
}

#[test]
fn a_library_that_only_reads_its_variables_keeps_one_instance() {
    for (top_level, body) in [
        ("", "local t = {} for i = 1, 7 do t[i] = i end table.insert(t, 1) return #t - 1"),
        ("local N = 3 local function add(a) return a + N end", "return add(4)"),
        ("local function fib(n) return n < 2 and n or fib(n - 1) + fib(n - 2) end", "return fib(6) - 1"),
        ("local CODES = {a = 7}", "local out = {CODES[args[1]]} return out[1]"),
        ("local C = {name = 'x', limits = {max = 7}}", "local t = {C.name} return C.limits.max"),
        ("local L = {{n = 3}, {n = 4}}", "local s = 0 for _, it in ipairs(L) do s = s + it.n end return s"),
        (
            "local L = {a = {3}, b = {4}}",
            "local t = {} for k, v in pairs(L) do t[k] = v[1] end return t.a + t.b",
        ),
        ("local L = {3, 7}", "return math.max(#L, unpack(L))"),
        ("local L = {'0', '7'}", "return tonumber(table.concat(L))"),
        ("local M = {} function M.seven() return 7 end", "return M.seven()"),
        ("", "local n = 0 local function up() n = n + 7 end up() return n"),
        (
            "local function wrap(f) return function() return f() end end local g = wrap(function() return 7 end)",
            "return g()",
        ),
    ] {
        assert_eq!(call_thrice(top_level, body), (":7\r\n".to_owned(), true), "{top_level} / {body}");
    }
}

#[test]
fn no_call_leaves_a_trace_in_its_library() {
    const LIST: &str = "local T = {}";
    const NESTED: &str = "local T = {inner = {}}";
    const COUNTER: &str = "local function counter() local n = 0 return function() n = n + 1 return n end end";
    let long = "n".repeat(100);
    for (top_level, body) in [
        ("local n = 0", "n = n + 1 return n"),
        ("local n = 0", "local function up() n = n + 1 end up() return n"),
        ("local up do local n = 0 up = function() n = n + 1 return n end end", "return up()"),
        (
            "local get do local t = {} get = function() t[#t + 1] = 1 return #t end end local t = 5 local function other() return t end",
            "return get()",
        ),
        (&format!("{COUNTER} local up = counter()"), "return up()"),
        (&format!("{COUNTER} local function make() return counter() end local up = make()"), "return up()"),
        (
            "local function make(t) return function() t[#t + 1] = 1 return #t end end local up = make({})",
            "return up()",
        ),
        ("local it = ('12'):gmatch('.')", "return tonumber(it())"),
        ("local T = {} local function up() T[#T + 1] = 1 return #T end local T = 5", "return up()"),
        (LIST, "T[#T + 1] = 1 return #T"),
        (LIST, "table.insert(T, 1) return #T"),
        (LIST, "rawset(T, #T + 1, 1) return #T"),
        (LIST, "local had = getmetatable(T) setmetatable(T, {}) return had and 2 or 1"),
        (LIST, "local t = args[2] and {} or T t[#t + 1] = 1 return #t"),
        (LIST, "local t = {} for i = 1, 2 do t[#t + 1] = 1 t = T end return #T"),
        (
            LIST,
            "local t, u = {}, {} while true do t[#t + 1] = 1 if #T > 0 and t == T then break end t = u u = T end return #T",
        ),
        (LIST, "local box = {T} table.insert(box[1], 1) return #T"),
        (LIST, "local box = {} box[T] = 1 table.insert(next(box), 1) return #T"),
        (LIST, "local t local function up() t[#t + 1] = 1 end t = T up() return #T"),
        (LIST, "local t = T local function up() t[#t + 1] = 1 end up() return #T"),
        (LIST, "local t local function get() t = T end get() t[#t + 1] = 1 return #T"),
        (LIST, "local f = type local function swap() f = table.insert end swap() f(T, 1) return #T"),
        (LIST, "local f = args[2] and type or table.insert f(T, 1) return #T"),
        (LIST, "local _, t = pairs(T) t[#t + 1] = 1 return #T"),
        (LIST, "local t = select(2, pairs(T)) t[#t + 1] = 1 return #T"),
        (LIST, "for _ in table.insert, T, 1 do end return #T"),
        (LIST, "local _ = setmetatable({}, {__index = function(_, t) t[#t + 1] = 1 end})[T] return #T"),
        (LIST, "local _ = setmetatable({}, {__add = function(_, t) t[#t + 1] = 1 end}) + T return #T"),
        (LIST, "local _ = setmetatable({}, {__concat = function(_, t) t[#t + 1] = 1 end}) .. T return #T"),
        (LIST, "rawset(_G, 'type', table.insert) type(T, 1) return #T"),
        ("local T = {} local function get() return T end", "table.insert(get(), 1) return #T"),
        ("local T = {} function T:up() self[#self + 1] = 1 end", "T:up() return #T"),
        ("local T = {} T.me = T", "table.insert(T.me.me.me, 1) return #T"),
        ("local K = {} local T = {[K] = 1}", "for k in pairs(T) do k[#k + 1] = 1 end return #K"),
        ("local T = {{}}", "local t = unpack(T) t[#t + 1] = 1 return #t"),
        ("local T = {{}}", "local box = {unpack(T)} table.insert(box[1], 1) return #T[1]"),
        (NESTED, "table.insert(T.inner, 1) return #T.inner"),
        (&format!("local T = {{{long} = {{}}}}"), &*format!("table.insert(T.{long}, 1) return #T.{long}")),
        (NESTED, "local name = 'inner' table.insert(T[name], 1) return #T.inner"),
        (NESTED, "for _, t in next, T do t[#t + 1] = 1 end return #T.inner"),
        ("", "rawset(_G, 'n', (rawget(_G, 'n') or 0) + 1) return n"),
    ] {
        assert_eq!(call_thrice(top_level, body).0, ":1\r\n", "{top_level} / {body}");
    }
}

#[test]
fn a_body_that_returns_cannot_misreport_its_variables() {
    let source = "#!lua name=l\nlocal T = {{}}\n\
        redis.register_function('f', function() table.insert(T[1], 1) return #T[1] end)\n\
        if T then return {{}} end";
    let mut interpreter = interpreter();
    for _ in 0..2 {
        assert_eq!(run(&mut interpreter, source, Action::CallFunction("f".into())), ":1\r\n");
    }
}

#[test]
fn a_function_and_a_script_do_not_see_the_globals_of_each_other() {
    let source = "#!lua name=l\nredis.register_function('f', function() rawset(_G, 'x', 1) return rawget(_G, 'ARGV') end)";
    let mut interpreter = interpreter();
    for _ in 0..2 {
        assert_eq!(run(&mut interpreter, "return rawget(_G, 'x') or ARGV[1]", Action::Run), "$1\r\na\r\n");
        assert_eq!(run(&mut interpreter, "return #ARGV", Action::Run), ":1\r\n");
        assert_eq!(run(&mut interpreter, source, Action::CallFunction("f".into())), "$-1\r\n");
    }
}
