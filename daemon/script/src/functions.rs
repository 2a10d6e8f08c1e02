//! Runs the bodies of function libraries, and finds the functions that they register.
//!
//! A call may be repeated or aborted, and may run in any process, so it must leave no trace in its library's variables.
//! Each call therefore sees the state that the body leaves. Running the body again ensures that, but takes time for each
//! function of the library. So a library that is [proven constant](constancy) keeps one *instance* for all calls.

mod bytecode;
mod constancy;
mod flow;
mod state;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use haystack_commands::functions::{self, Flags, Header};
use haystack_commands::limits::REGISTRY_BYTES_MAX;
use haystack_commands::protocol::Reply;
use haystack_commands::script::Hash;
use mlua::chunk::ChunkMode;
use mlua::{Error, Function, HookTriggers, Lua, LuaString, RegistryKey, Result, Table, Value, VmState};

use crate::memory::OUT_OF_MEMORY;
use crate::values::Budget;
use constancy::Body;

/// A result whose inner error is the reply for an invalid library.
type Checked<T> = Result<std::result::Result<T, Reply>>;

/// The libraries in one Lua state.
pub(crate) struct Libraries {
    /// The function of `libraries.lua` that runs a body for the first time.
    open: Function,
    /// The only function in reach of a body whose result has a state of its own: `string.gmatch`.
    gmatch: Function,
    /// The tables that `open` has returned.
    opened: BTreeMap<Hash, RegistryKey>,
}

/// What a body has called.
#[derive(Default)]
struct Calls {
    /// The first lines of the Lua functions.
    lines: BTreeSet<usize>,
    has_made_iterator: bool,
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
    pub(crate) fn new(lua: &Lua, open: Function) -> Result<Self> {
        let gmatch = lua.globals().get::<Table>("string")?.get("gmatch")?;
        Ok(Self { open, gmatch, opened: BTreeMap::new() })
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
        let original = match compile(lua, code)? {
            Ok(original) => original,
            Err(error) => return Ok(Err(error)),
        };
        let dump = original.dump(false);
        // The added statement may exceed Lua's limit on registers.
        let extended = match Body::parse(&dump) {
            Some(body) => compile(lua, &[code, &body.last_statement()].concat())?.ok().zip(Some(body)),
            None => None,
        };
        let calls = self.watch_calls(lua)?;
        let opened = self.open.call::<(Value, Value)>(extended.as_ref().map_or(&original, |it| &it.0));
        lua.remove_hook();
        let (library, result) = match opened? {
            (Value::Table(library), result) => (library, result),
            (_, Value::String(text)) if text == OUT_OF_MEMORY => {
                return Err(Error::MemoryError(String::new()));
            }
            (_, problem) => {
                let text = problem.to_string()?;
                return Ok(Err(Reply::error(format!("ERR Error registering functions: {text:.4096}"))));
            }
        };
        let Calls { lines, has_made_iterator } = calls.take();
        let is_constant = match (extended, result) {
            (Some((_, body)), Value::Table(values)) if !has_made_iterator => {
                body.is_constant(&values, &lines)?
            }
            _ => false,
        };
        library.raw_set("is_constant", is_constant)?;
        library.raw_set("body", original)?;
        Ok(Ok(library))
    }

    /// Records all calls until the hook is removed.
    fn watch_calls(&self, lua: &Lua) -> Result<Rc<RefCell<Calls>>> {
        let calls = Rc::new(RefCell::new(Calls::default()));
        let seen = Rc::clone(&calls);
        let gmatch = self.gmatch.to_pointer().addr();
        lua.set_hook(HookTriggers::ON_CALLS, move |_, call| {
            let mut seen = seen.borrow_mut();
            seen.has_made_iterator |= call.function().to_pointer().addr() == gmatch;
            let source = call.source();
            if source.source.as_deref() == Some("@user_function") {
                seen.lines.extend(source.line_defined);
            }
            Ok(VmState::Continue)
        })?;
        Ok(calls)
    }
}
