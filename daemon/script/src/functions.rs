//! Runs the bodies of function libraries, and finds the functions that they register.
//!
//! Redis keeps a library's variables from one call to the next. Here a call may be repeated or aborted, and may run in any
//! process of any daemon, so no copy of the variables would be the right one. A body therefore runs once in each
//! interpreter, and all that it has created is then sealed (daemon/script/build/seals.rs). A call that tries to change
//! any of that is aborted, since it would otherwise compute something else than on Redis.

use std::collections::BTreeMap;

use haystack_commands::functions::{self, Flags, Header};
use haystack_commands::limits::REGISTRY_BYTES_MAX;
use haystack_commands::protocol::Reply;
use haystack_commands::script::Hash;
use mlua::chunk::ChunkMode;
use mlua::{Error, Function, Lua, LuaString, RegistryKey, Result, Table, Value};

use crate::memory::OUT_OF_MEMORY;
use crate::values::Budget;

/// A result whose inner error is the reply for an invalid library.
type Checked<T> = Result<std::result::Result<T, Reply>>;

/// The libraries in one Lua state.
pub(crate) struct Libraries {
    /// The function of `libraries.lua` that runs a body.
    open: Function,
    /// The tables that `open` has returned.
    opened: BTreeMap<Hash, RegistryKey>,
}

/// Whether all of a list's values are the names of flags.
pub(crate) fn are_flags(_: &Lua, names: Table) -> Result<bool> {
    Ok(flags(&names).is_some())
}

fn flags(names: &Table) -> Option<Flags> {
    let name = |value: Result<Value>| Some(value.ok()?.as_string()?.as_bytes().to_vec());
    // No flag has an empty name.
    Flags::parse(names.sequence_values().map(|value| name(value).unwrap_or_default()))
}

/// The functions that an opened library has registered.
pub(crate) fn registered(library: &Table) -> Result<Vec<functions::Function>> {
    // Many functions may share one long description.
    let mut budget = Budget::new(REGISTRY_BYTES_MAX);
    let mut copy = |text: LuaString| budget.copy(&text.as_bytes());
    let function = |entry: Result<Table>| {
        let entry = entry?;
        Ok(functions::Function {
            name: copy(entry.raw_get("function_name")?)?,
            description: entry.raw_get::<Option<_>>("description")?.map(&mut copy).transpose()?,
            flags: entry.raw_get::<Option<Table>>("flags")?.as_ref().and_then(flags).unwrap_or_default(),
        })
    };
    library.raw_get::<Table>("registered")?.sequence_values().map(function).collect()
}

/// Accepts source text only: Lua does not verify bytecode.
fn compile(lua: &Lua, code: &[u8]) -> Checked<Function> {
    match lua.load(code).set_name("@user_function").set_mode(ChunkMode::Text).into_function() {
        Err(Error::SyntaxError { message, .. }) => {
            Ok(Err(Reply::error(format!("ERR Error compiling function: {message:.4096}"))))
        }
        compiled => compiled.map(Ok),
    }
}

impl Libraries {
    pub(crate) const fn new(open: Function) -> Self {
        Self { open, opened: BTreeMap::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.opened.len()
    }

    /// The table in which `libraries.lua` keeps a library.
    pub(crate) fn get(&mut self, lua: &Lua, hash: Hash, source: &[u8]) -> Checked<Table> {
        if let Some(key) = self.opened.get(&hash) {
            return lua.registry_value(key).map(Ok);
        }
        let library = match Header::parse(source) {
            Ok(header) => self.load(lua, &source[header.len..])?,
            Err(error) => Err(error),
        };
        if let Ok(library) = &library {
            self.opened.insert(hash, lua.create_registry_value(library)?);
        }
        Ok(library)
    }

    fn load(&self, lua: &Lua, code: &[u8]) -> Checked<Table> {
        let body = match compile(lua, code)? {
            Ok(body) => body,
            Err(error) => return Ok(Err(error)),
        };
        match self.open.call::<(Value, Value)>(body)? {
            (Value::Table(library), _) => Ok(Ok(library)),
            (_, Value::String(text)) if text == OUT_OF_MEMORY => Err(Error::MemoryError(String::new())),
            (_, problem) => {
                let text = problem.to_string()?;
                Ok(Err(Reply::error(format!("ERR Error registering functions: {text:.4096}"))))
            }
        }
    }
}
