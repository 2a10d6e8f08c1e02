//! What an interpreter keeps from one call to the next.

use super::*;

const ALLOWANCE: Allowance = Allowance(64 << 20);

/// A library of about 190 KB. Its function `id` names the instance that the body has created.
fn large_library(name: usize) -> String {
    let step = |field| {
        format!(
            "local v{field} = redis.call('HGET', keys[1], 'field{field}') if v{field} and tonumber(v{field}) > \
             tonumber(args[1]) then redis.call('HSET', keys[1], 'field{field}', args[1]) end\n"
        )
    };
    let steps = String::from_iter((0..12).map(step));
    let function =
        |number| format!("redis.register_function('f{number}', function(keys, args) {steps} end)\n");
    format!(
        "#!lua name=l{name}\nlocal marker = {{}} redis.register_function('id', function() return tostring(marker) end)\n{}",
        String::from_iter((0..100).map(function))
    )
}

#[test]
fn libraries_stay_compiled_while_other_scripts_leave_garbage() {
    let libraries = Vec::from_iter((0..20).map(large_library));
    let mut interpreter = interpreter();
    // A new Lua state would number its objects from 1 again.
    run(&mut interpreter, "return tostring({})", Action::Run).unwrap();
    let instances = |interpreter: &mut Interpreter| {
        Vec::from_iter(libraries.iter().map(|library| {
            interpreter.tidy(ALLOWANCE).unwrap();
            call(interpreter, library, "id").unwrap()
        }))
    };
    let first = instances(&mut interpreter);
    let litter = "local s = ('x'):rep(1e6) s = s..s..s..s..s..s..s..s..s..s..s ARGV[1] = s return #s";
    assert_eq!(run(&mut interpreter, litter, Action::Run).unwrap(), ":11000000\r\n");
    assert!(interpreter.needs_tidying(ALLOWANCE));
    assert_eq!(instances(&mut interpreter), first);
    assert!(!interpreter.needs_tidying(ALLOWANCE));
}

#[test]
fn an_interpreter_with_a_small_allowance_forgets_code_that_does_not_fit() {
    let small = Allowance(6 << 20);
    let mut interpreter = interpreter();
    for name in 0..20 {
        call(&mut interpreter, &large_library(name), "id").unwrap();
        interpreter.tidy(small).unwrap();
        let is_small = run(&mut interpreter, "return collectgarbage('count') < 4200", Action::Run);
        assert_eq!(is_small.unwrap(), ":1\r\n");
    }
}

#[test]
fn kept_code_does_not_count_against_a_scripts_memory() {
    let mut interpreter = interpreter();
    for name in 0..20 {
        call(&mut interpreter, &large_library(name), "id").unwrap();
    }
    run(&mut interpreter, "collectgarbage()", Action::Run).unwrap();
    let script = "local s, t = ('x'):rep(1e3):rep(1e2), {} for i = 1, 320 do t[i] = s .. i end return #t";
    assert_eq!(run(&mut interpreter, script, Action::Run).unwrap(), ":320\r\n");
}
