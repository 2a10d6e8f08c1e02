//! The Lua interpreter, which reuses one Lua state for successive scripts.
//!
//! The scripts of all users share that state, so none may leave a trace in it. The libraries are read-only, and bytecode
//! is refused. The table of globals is replaced after any script that has used `_G`. `math.random` is seeded anew on its
//! first use in each script, and the settings of `cjson` are reset.
//!
//! The gateway does not trust the interpreter: it checks every write, missed key and listing against the caller's rights
//! again.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use haystack_commands::functions::{Flags, encode_functions};
use haystack_commands::limits::Limits;
use haystack_commands::protocol::{Limit, LimitError, Protocol, Reply, echoed};
use haystack_commands::script::{Action, Allowance, Call, Hash, Outcome, Scope, Supplier};
use mlua::chunk::ChunkMode;
use mlua::{Error, Function, Lua, LuaOptions, LuaString, RegistryKey, Result, StdLib, Value, Variadic};
use nix::time::ClockId;

use crate::functions::{self, Libraries};
use crate::values::{self, Budget};
use crate::{bit, json, library, memory, msgpack, structs};

/// The most compiled scripts and libraries to keep.
const COMPILED_MAX: usize = 4096;
/// The end of the error that Lua raises for a sealed object of a library (daemon/script/build/seals.rs).
const LIBRARY_CHANGE: &str = "attempt to change a library's top-level variable or table";

/// The state of the running script, which `redis.call` uses.
struct Running {
    scope: Scope,
    /// The protocol version that the script chose with `redis.setresp`.
    protocol: Protocol,
    /// The reason why the script is being aborted.
    abort: Option<LimitError>,
}

/// Runs scripts in this process, with a limit on their memory but none on their time.
pub struct Interpreter {
    lua: Lua,
    supplier: Rc<Supplier>,
    /// The function that runs a compiled script, as returned by `prelude.lua`.
    script_runner: Function,
    /// The same for a function of a library.
    function_runner: Function,
    libraries: Libraries,
    /// Compiled scripts by hash, each with whether it declares itself read-only. They are in Lua's registry, since
    /// each `Function` would occupy a slot of the stack that also holds the arguments of `redis.call`.
    compiled: BTreeMap<Hash, (RegistryKey, bool)>,
}

fn running(lua: &Lua) -> Result<mlua::AppDataRefMut<'_, Running>> {
    lua.app_data_mut().ok_or_else(|| Error::runtime("no script is running"))
}

/// What a script may copy out of Lua at once. Its strings can be repeated, but should not take more than its memory.
fn budget(limits: &Limits) -> Budget {
    Budget::new(limits.result_bytes.min(limits.script_bytes))
}

/// Runs a command for the script. Returns the reply, and whether it is an error. An error without a reply means that the
/// script is interrupted.
fn redis_call(lua: &Lua, arguments: &[Value], supplier: &Supplier) -> Result<(Value, bool)> {
    let mut running = running(lua)?;
    let words = budget(running.scope.limits()).words(arguments)?;
    let reply = match words {
        _ if running.scope.is_interrupted() => Reply::Nil,
        Some(words) => running.scope.call_with(&words, supplier),
        None => Reply::error("ERR Lua redis lib command arguments must be strings or integers"),
    };
    if running.scope.is_interrupted() {
        return Ok((Value::Nil, true));
    }
    let convert = || values::from_reply(lua, &reply, running.protocol);
    let value = match reply {
        Reply::Integer(_) | Reply::Nil => convert()?,
        _ => memory::convert(lua, reply.size(), convert)??,
    };
    Ok((value, matches!(reply, Reply::Error(_))))
}

/// Strips an optional first line such as `#!lua flags=no-writes`. Returns the remaining code, and whether `no-writes`
/// is set.
fn strip_shebang(source: &[u8]) -> std::result::Result<(&[u8], bool), String> {
    let Some(rest) = source.strip_prefix(b"#!") else { return Ok((source, false)) };
    let (line, code) =
        rest.split_at(rest.iter().position(|byte| *byte == b'\n').ok_or("ERR Invalid script shebang")?);
    let line = String::from_utf8_lossy(line);
    let mut words = line.split_whitespace();
    let engine = words.next().unwrap_or_default();
    let mut is_read_only = false;
    if engine != "lua" {
        return Err(format!("ERR Unexpected engine in script shebang: #!{engine:.128}"));
    }
    for word in words {
        let unknown = || format!("ERR Unknown lua shebang option: {word:.128}");
        for flag in word.strip_prefix("flags=").ok_or_else(unknown)?.split_terminator(',') {
            // Only the flags of functions may be in any case.
            let flags = Flags::parse([flag]).filter(|_| !flag.contains(char::is_uppercase));
            let unexpected = || format!("ERR Unexpected flag in script shebang: {flag:.128}");
            is_read_only |= flags.ok_or_else(unexpected)?.is_read_only();
        }
    }
    Ok((code, is_read_only))
}

/// Why a script was aborted.
fn explain(error: &Error, limits: &Limits) -> LimitError {
    match error {
        Error::MemoryError(_) => out_of_memory(limits),
        Error::CallbackError { cause, .. } => explain(cause, limits),
        Error::RuntimeError(text) => Limit::Internal.abort(text),
        other => other.downcast_ref::<LimitError>().cloned().unwrap_or_else(|| Limit::Internal.abort(other)),
    }
}

fn out_of_memory(limits: &Limits) -> LimitError {
    Limit::ScriptMemory.abort(format_args!(
        "it used more than {} MiB of memory; process less data per call",
        limits.script_bytes >> 20
    ))
}

/// The reason to abort a script that has raised this value, if Redis has no such error.
fn fatal(problem: &Value, limits: &Limits) -> Option<LimitError> {
    match problem {
        // Native functions return the errors that scripts may catch, and raise only the others.
        Value::Error(error) => Some(explain(error, limits)),
        Value::String(text) if *text == memory::OUT_OF_MEMORY => Some(out_of_memory(limits)),
        Value::String(text) if text.as_bytes().ends_with(LIBRARY_CHANGE.as_bytes()) => {
            Some(Limit::Unsupported.abort(format_args!(
                "{:.256}; stormy-haystack does not keep such changes, so use a key or a variable inside the function",
                text.to_string_lossy()
            )))
        }
        _ => None,
    }
}

/// The reason to abort a script that has looked up a name that only Redis has, if its error is about a missing value.
fn unsupported(problem: &Value, missing_name: &str) -> Option<LimitError> {
    let text = problem.as_string()?.to_string_lossy();
    (text.contains("a nil value") || text.contains("nonexistent global variable")).then(|| {
        Limit::Unsupported
            .abort(format!("stormy-haystack does not support `{missing_name}` in Lua ({text:.256})"))
    })
}

/// Whether an error reports a command of a later Redis or of a module. A script may test for one with `pcall`.
fn is_missing_command(error: &str) -> bool {
    error.starts_with("ERR unknown command '") && error.contains("': stormy-haystack does not support ")
}

impl Interpreter {
    /// A new Lua state, whose scripts get the data that they demand from `supplier`.
    ///
    /// # Errors
    /// If there is no memory for it.
    pub fn new(supplier: Rc<Supplier>) -> std::result::Result<Self, LimitError> {
        Self::try_new(supplier).map_err(|error| explain(&error, &Limits::default()))
    }

    fn try_new(supplier: Rc<Supplier>) -> Result<Self> {
        let lua = Lua::new_with(StdLib::MATH | StdLib::STRING | StdLib::TABLE, LuaOptions::new())?;
        let native = lua.create_table()?;
        native.set("null", Value::NULL)?;
        let shared = Rc::clone(&supplier);
        let call = move |lua: &Lua, arguments: Variadic<Value>| redis_call(lua, &arguments, &*shared);
        native.set("call", lua.create_function(call)?)?;
        for (name, functions) in
            [("bit", bit::FUNCTIONS), ("cmsgpack", msgpack::FUNCTIONS), ("struct", structs::FUNCTIONS)]
        {
            native.set(name, library::create(&lua, functions, false)?)?;
        }
        native.set("cjson", library::create(&lua, json::FUNCTIONS, true)?)?;
        let settings = |lua: &Lua, ()| lua.create_any_userdata(json::Settings::DEFAULT);
        native.set("new_json_settings", lua.create_function(settings)?)?;
        native.set(
            "hash",
            lua.create_function(|_, text: LuaString| Ok(Hash::of(&text.as_bytes()).to_string()))?,
        )?;
        let set_protocol = |lua: &Lua, is_v3| {
            running(lua)?.protocol = if is_v3 { Protocol::V3 } else { Protocol::V2 };
            Ok(())
        };
        native.set("set_protocol", lua.create_function(set_protocol)?)?;
        let aborts = |lua: &Lua, (problem, missing_name): (Value, Option<String>)| {
            let Running { abort, scope, .. } = &mut *running(lua)?;
            *abort = abort
                .take()
                .or_else(|| fatal(&problem, scope.limits()))
                .or_else(|| unsupported(&problem, &missing_name?));
            Ok(abort.is_some())
        };
        native.set("aborts", lua.create_function(aborts)?)?;
        let clock = |_: &Lua, ()| {
            let time = ClockId::CLOCK_THREAD_CPUTIME_ID.now().map_err(Error::external)?;
            Ok(Duration::from(time).as_secs_f64())
        };
        native.set("clock", lua.create_function(clock)?)?;
        native.set("are_flags", lua.create_function(functions::are_flags)?)?;
        let libraries = lua.load(include_str!("functions/libraries.lua")).set_name("=prelude");
        native.set("libraries", libraries.into_function()?)?;
        let (script_runner, function_runner, open_library) =
            lua.load(include_str!("prelude.lua")).set_name("=prelude").call(native)?;
        let libraries = Libraries::new(open_library);
        Ok(Self { lua, supplier, script_runner, function_runner, libraries, compiled: BTreeMap::new() })
    }

    /// Runs a script.
    ///
    /// # Errors
    /// The reason why the script was aborted. An aborted script has no effect.
    pub fn run(&mut self, call: Call) -> std::result::Result<Outcome, LimitError> {
        let limits = *call.scope.limits();
        library::LENGTH_MAX.set(limits.result_bytes.min(limits.script_bytes));
        self.try_run(call).map_err(|error| explain(&error, &limits))
    }

    /// Whether earlier scripts have left more compiled code and garbage behind than a process with this allowance may keep.
    pub(crate) fn needs_tidying(&self, allowance: Allowance) -> bool {
        self.lua.used_memory() > allowance.retained_heap_bytes()
            || self.compiled.len() + self.libraries.len() >= COMPILED_MAX
    }

    /// Frees what earlier scripts have left behind, if that is too much. Call it between scripts, outside their time limits.
    ///
    /// Compiled code stays if it leaves half of the room for new garbage, so that tidying remains rare. Otherwise the Lua
    /// state is recreated.
    pub(crate) fn tidy(&mut self, allowance: Allowance) -> std::result::Result<(), LimitError> {
        if self.needs_tidying(allowance)
            && (!self.shrinks_to(allowance.retained_heap_bytes() / 2) || self.needs_tidying(allowance))
        {
            *self = Self::new(Rc::clone(&self.supplier))?;
        }
        Ok(())
    }

    /// Collects garbage until the heap has at most this size, and returns whether that succeeded.
    ///
    /// A cycle only halves Lua's stack, its table of strings and its buffer for concatenations. Further cycles can therefore
    /// free as much as the last one, but no more.
    fn shrinks_to(&self, bytes: usize) -> bool {
        let mut freeable = usize::MAX;
        while let before = self.lua.used_memory()
            && before > bytes
        {
            if before - bytes > freeable || self.lua.gc_collect().is_err() {
                return false;
            }
            freeable = before.saturating_sub(self.lua.used_memory());
        }
        true
    }

    fn try_run(&mut self, call: Call) -> Result<Outcome> {
        // What earlier scripts have left behind does not count.
        self.lua.set_memory_limit(self.lua.used_memory() + call.memory_limit())?;
        let keys = values::strings(&self.lua, call.key_names())?;
        let Call { source, hash, action, arguments, protocol, mut scope, .. } = call;
        let code = match self.prepare(&action, hash, source, &mut scope)? {
            ControlFlow::Continue(code) => code,
            ControlFlow::Break(reply) => return Ok(scope.finish(&reply, protocol)),
        };
        let strings = values::strings(&self.lua, arguments.iter())?;
        // Lua has its own copy.
        drop(arguments);
        let seed = scope.seed as u32 % (1 << 31);
        json::Settings::reset(&self.lua);
        self.lua.set_app_data(Running { scope, protocol: Protocol::V2, abort: None });
        let result: Result<(bool, Value)> = match &action {
            Action::CallFunction(name) => {
                self.function_runner.call((code, LuaString::wrap(name), keys, strings, seed))
            }
            _ => self.script_runner.call((code, keys, strings, seed)),
        };
        let running =
            self.lua.remove_app_data::<Running>().ok_or_else(|| Error::runtime("its state is lost"))?;
        if let Some(error) = running.abort {
            return Err(Error::external(error));
        }
        let reply = match result? {
            _ if running.scope.is_interrupted() => Reply::Nil,
            (true, value) => memory::convert(&self.lua, 0, || {
                budget(running.scope.limits()).reply(&value, running.protocol, 0)
            })??,
            (false, Value::Table(error)) => {
                let text = error.raw_get::<LuaString>(1)?.to_string_lossy();
                let line = error.raw_get::<String>(2)?;
                if is_missing_command(&text) {
                    let text = format!("{text:.512}. The whole transaction or script had no effect");
                    return Err(Error::external(Limit::Unsupported.error::<LimitError>(text)));
                }
                Reply::error(match &action {
                    Action::CallFunction(name) => {
                        format!("{text:.4096} script: {}, on @user_function:{line}.", echoed(name))
                    }
                    _ => format!("{text:.4096} script: {hash}, on @user_script:{line}."),
                })
            }
            // Lua does not call the error handler when it runs out of memory.
            (false, problem) => {
                let overflow = || Limit::ScriptMemory.abort("it overflowed Lua's stack");
                return Err(Error::external(
                    fatal(&problem, running.scope.limits()).unwrap_or_else(overflow),
                ));
            }
        };
        Ok(running.scope.finish(&reply, protocol))
    }

    /// Returns the compiled script or the library to run, or else the reply.
    fn prepare(
        &mut self,
        action: &Action,
        hash: Hash,
        source: Bytes,
        scope: &mut Scope,
    ) -> Result<ControlFlow<Reply, Value>> {
        Ok(match action {
            Action::Run | Action::Load => match self.compile(hash, &source)? {
                Ok(_) if *action == Action::Load => ControlFlow::Break(scope.load(hash, source)),
                Ok((script, declares_no_writes)) => {
                    scope.is_read_only |= declares_no_writes;
                    ControlFlow::Continue(Value::Function(script))
                }
                Err(error) => ControlFlow::Break(Reply::error(error)),
            },
            Action::CallFunction(_) | Action::ListFunctions => {
                match self.libraries.get(&self.lua, hash, &source)? {
                    Ok(library) if *action == Action::ListFunctions => ControlFlow::Break(Reply::Encoded(
                        encode_functions(&functions::registered(&library)?).into(),
                    )),
                    Ok(library) => ControlFlow::Continue(Value::Table(library)),
                    Err(error) => ControlFlow::Break(error),
                }
            }
        })
    }

    /// Compiles a script. The inner error means that the script is invalid.
    fn compile(
        &mut self,
        hash: Hash,
        source: &[u8],
    ) -> Result<std::result::Result<(Function, bool), String>> {
        if let Some((key, is_read_only)) = self.compiled.get(&hash) {
            return Ok(Ok((self.lua.registry_value(key)?, *is_read_only)));
        }
        let (code, is_read_only) = match strip_shebang(source) {
            Ok(stripped) => stripped,
            Err(error) => return Ok(Err(error)),
        };
        // Accept source text only: Lua does not verify bytecode, so loading it would be unsafe.
        match self.lua.load(code).set_name("@user_script").set_mode(ChunkMode::Text).into_function() {
            Ok(function) => {
                self.compiled.insert(hash, (self.lua.create_registry_value(&function)?, is_read_only));
                Ok(Ok((function, is_read_only)))
            }
            Err(Error::SyntaxError { message, .. }) => {
                Ok(Err(format!("ERR Error compiling script (new function): {message}")))
            }
            Err(error) => Err(error),
        }
    }
}
