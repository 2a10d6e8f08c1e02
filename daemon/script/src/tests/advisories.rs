//! The faults that Redis and Valkey have fixed in their Lua (daemon/script/build/fixes.rs).

use mlua::Lua;

use super::*;

/// Asserts that a statement raises an ordinary error with this text.
#[track_caller]
fn assert_raises(statement: &str, expected: &str) {
    let reply = eval(&format!("return select(2, pcall(function() {statement} end))"));
    assert!(reply.starts_with('$') && reply.contains(expected), "{statement}: {reply}");
}

#[test]
fn unpack_refuses_a_range_whose_length_overflows() {
    for first in ["1", "0", "-2", "-2^31"] {
        assert_raises(&format!("unpack({{1, 2, 3}}, {first}, 2^31 - 1)"), "too many results to unpack");
    }
    for index in ["-2^31", "2^31 - 1"] {
        assert_eq!(eval(&format!("return unpack({{1, [{index}] = 7}}, {index}, {index})")), ":7\r\n");
    }
}

/// Scripts lack `load`, but only its reader can run the collector at the right moment.
#[test]
fn a_chunk_keeps_its_name_if_the_collector_runs_while_it_is_parsed() {
    let code = "
        local calls, others = 0, {}
        local chunk = load(function()
          calls = calls + 1
          if calls == 2 then
            collectgarbage()
            for number = 1, 1000 do others[number] = '=' .. 100000 + number end
            return 'error([[x]])'
          end
        end)
        return select(2, pcall(chunk))";
    assert_eq!(Lua::new().load(code).eval::<String>().unwrap(), "(load):1: x");
}

#[test]
fn a_pattern_that_recurses_too_deeply_raises_an_error() {
    for item in ["a?", "a+b", "a*b", "a-b"] {
        let text = if item == "a?" { "a" } else { "ab" };
        for call in ["s:find(p)", "s:match(p)", "s:gmatch(p)()", "s:gsub(p, '')"] {
            let statement = format!("local s, p = ('{text}'):rep(3e5), ('{item}'):rep(3e5) {call}");
            assert_raises(&statement, "pattern too complex");
        }
    }
}

#[test]
fn a_pattern_within_the_depth_matches_any_number_of_times() {
    assert_eq!(eval("return #('a'):rep(999):match(('a?'):rep(999))"), ":999\r\n");
    assert_eq!(eval("return #('b'):match(('a*a-a?'):rep(1e4) .. 'b')"), ":1\r\n");
    assert_eq!(eval("return select(2, ('ab '):rep(1e4):gsub('(%w+) ', ''))"), ":10000\r\n");
}

/// A table's order shows the hashes of its keys. Keys with one hash form a chain, which `pairs` visits mostly in the order
/// or the reverse order of their insertion.
#[test]
fn every_byte_of_a_long_string_affects_its_hash() {
    let script = "
        for at = 0, 199 do
          local before, after, numbers = ('x'):rep(at), ('x'):rep(199 - at), {}
          for number = 0, 63 do numbers[before .. string.char(number) .. after] = number end
          local neighbors, previous = 0, -2
          for _, number in pairs(numbers) do
            if math.abs(number - previous) == 1 then neighbors = neighbors + 1 end
            previous = number
          end
          if neighbors > 48 then return at end
        end";
    assert_eq!(eval(script), "$-1\r\n");
}

#[test]
fn tostring_tells_objects_apart_without_their_addresses() {
    let script =
        "local t = {} return table.concat({tostring(t), tostring({}), tostring(t), tostring(type)}, ' ')";
    assert_eq!(eval(script), "$46\r\ntable: 0x1 table: 0x2 table: 0x1 function: 0x3\r\n");
    assert_eq!(eval("return tostring(cjson.null)"), "$15\r\nuserdata: (nil)\r\n");
}

#[test]
fn a_vararg_function_with_many_parameters_stays_within_the_stack() {
    let parameters = String::from_iter((0..190).map(|number| format!("p{number}, ")));
    let script = format!(
        "local depth = 0
         local function f({parameters}...) depth = depth + 1 if depth < 500 then f() end end
         f() return depth"
    );
    assert_eq!(eval(&script), ":500\r\n");
}

#[test]
fn extreme_arguments_of_the_native_libraries_are_harmless() {
    assert_eq!(eval("return bit.tohex(65535, -2^31)"), "$8\r\n0000FFFF\r\n");
    assert_raises("struct.pack('>I2147483648', 1)", "integral size overflow");
    assert_raises("struct.unpack('b', 'x', -2^31)", "offset must be 1 or greater");
    assert_raises("struct.unpack('bc0', '\\255x')", "data string too short");
    assert_raises("cmsgpack.unpack('\\219\\255\\255\\255\\255')", "Missing bytes");
    assert_eq!(eval("return #cmsgpack.pack(('x'):rep(7000):byte(1, -1))"), ":7000\r\n");
}

#[test]
fn deep_replies_and_many_arguments_stay_within_the_stack() {
    let nested = eval("local t = {} for i = 1, 1e4 do t = {t} end return t");
    assert!(nested.ends_with("-ERR reached lua stack limit\r\n"), "{nested}");
    let many = eval("return redis.pcall('echo', ('x'):rep(7900):byte(1, -1))");
    assert!(many.starts_with("-ERR Wrong number of args"), "{many}");
}

#[test]
fn a_script_cannot_leave_code_for_later_scripts() {
    let mut interpreter = interpreter();
    for change in [
        "redis.call = error",
        "rawset(redis, 'call', error)",
        "setmetatable(_G, {__index = error})",
        "getmetatable('').__index = error",
        "getmetatable('').__index.upper = error",
        "getmetatable(1).__index = error",
        "getmetatable(cjson.null).__index = error",
        "setfenv(redis.call, {})",
        "getfenv(0).type = error",
        "getmetatable(newproxy(true)).__gc = error",
    ] {
        let reply = run(&mut interpreter, change, Action::Run).unwrap_or_else(|error| format!("-{error}"));
        assert!(reply.starts_with("-ERR"), "{change}: {reply}");
        let probe = run(&mut interpreter, "return redis.call('echo', type(ARGV):upper())", Action::Run);
        assert_eq!(probe.unwrap(), "$5\r\nTABLE\r\n", "{change}");
    }
}

#[test]
fn line_breaks_cannot_inject_a_second_reply() {
    for script in [
        r"error('x\r\n+OK')",
        r"error(redis.error_reply('x\r\n+OK'))",
        r"return redis.error_reply('x\r\n+OK')",
        r"return redis.status_reply('x\r\n+OK')",
        "#!lua flags=x\r+OK\nreturn 1",
        "return 'x\\\r\n+OK",
    ] {
        let reply = eval(script);
        assert_eq!(reply.find(['\r', '\n']), Some(reply.len() - 2), "{reply:?}");
    }
}
