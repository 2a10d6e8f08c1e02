//! What the Lua libraries that are written in Rust have in common: their arguments, results and errors.

use std::cell::Cell;

use haystack_commands::limits::Limits;
use haystack_commands::protocol::Limit;
use mlua::{AnyUserData, IntoLuaMulti, Lua, LuaString, MultiValue, Table, Value};

/// The maximum nesting of decoded tables, as in Redis's `cjson`.
pub(crate) const DEPTH_MAX: usize = 1000;
/// The most values that one call returns. Each occupies a slot of a Lua stack, whose size is limited.
pub(crate) const RESULTS_MAX: usize = 4000;

thread_local! {
    /// The longest string that a library may build for the running script.
    pub(crate) static LENGTH_MAX: Cell<usize> = const { Cell::new(Limits::SMALL.result_bytes) };
}

#[derive(Debug)]
pub(crate) enum Error {
    /// The input is wrong. The script can catch this message.
    Invalid(String),
    Lua(Box<mlua::Error>),
}

impl From<mlua::Error> for Error {
    fn from(error: mlua::Error) -> Self {
        Self::Lua(Box::new(error))
    }
}

impl From<&str> for Error {
    fn from(message: &str) -> Self {
        Self::Invalid(message.to_owned())
    }
}

/// The error at a limit that Redis's libraries do not have. It aborts the script.
pub(crate) fn over_limit(reason: &str) -> Error {
    mlua::Error::external(Limit::ScriptMemory.abort(reason)).into()
}

/// The error for tables that are nested more deeply than [`DEPTH_MAX`], where Redis would allow that.
pub(crate) fn too_deep() -> Error {
    over_limit(&format!("Found too many nested data structures; the maximum is {DEPTH_MAX}"))
}

/// Checks the length of a string under construction, which is outside Lua's memory and therefore needs its own limit.
pub(crate) fn check_length(bytes: usize) -> Result<(), Error> {
    let limit = LENGTH_MAX.get();
    if bytes <= limit {
        return Ok(());
    }
    Err(over_limit(&format!("the result is longer than {limit} bytes")))
}

/// The arguments of a call. As in Lua, their positions start at 1, and strings and numbers convert to each other.
pub(crate) struct Arguments<'a> {
    pub(crate) lua: &'a Lua,
    function: &'static str,
    pub(crate) values: MultiValue,
    /// The state of the library's instance, unless the function is that of the global library.
    pub(crate) instance: Option<AnyUserData>,
}

impl Arguments<'_> {
    pub(crate) fn get(&self, position: usize) -> &Value {
        self.values.get(position - 1).unwrap_or(&Value::Nil)
    }

    pub(crate) fn error(&self, position: usize, problem: &str) -> Error {
        Error::Invalid(format!("bad argument #{position} to '{}' ({problem})", self.function))
    }

    fn wrong_type(&self, position: usize, expected: &str) -> Error {
        let found = self.values.get(position - 1).map_or("no value", Value::type_name);
        self.error(position, &format!("{expected} expected, got {found}"))
    }

    pub(crate) fn number(&self, position: usize) -> Result<f64, Error> {
        match self.get(position) {
            Value::Integer(number) => Ok(*number as f64),
            other => {
                self.lua.coerce_number(other.clone())?.ok_or_else(|| self.wrong_type(position, "number"))
            }
        }
    }

    pub(crate) fn integer_or(&self, position: usize, default: i64) -> Result<i64, Error> {
        if self.get(position).is_nil() { Ok(default) } else { Ok(self.number(position)? as i64) }
    }

    pub(crate) fn string(&self, position: usize) -> Result<LuaString, Error> {
        self.lua.coerce_string(self.get(position).clone())?.ok_or_else(|| self.wrong_type(position, "string"))
    }

    /// Converts the results of the call.
    pub(crate) fn results(&self, results: impl IntoLuaMulti) -> Results {
        Ok(results.into_lua_multi(self.lua)?)
    }
}

pub(crate) type Results = Result<MultiValue, Error>;
/// The functions of a library, by name.
pub(crate) type Functions = &'static [(&'static str, fn(&Arguments<'_>) -> Results)];

/// A table of functions that return a message or nil before their results. The prelude raises the message, so that the
/// error is a string with the script's line. With `has_instances`, they take an instance or nil before their arguments.
pub(crate) fn create(lua: &Lua, functions: Functions, has_instances: bool) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    for &(function, run) in functions {
        let call = move |lua: &Lua, mut values: MultiValue| {
            let instance = if has_instances { values.pop_front() } else { None };
            match run(&Arguments {
                lua,
                function,
                values,
                instance: instance.and_then(|it| it.as_userdata().cloned()),
            }) {
                Ok(results) => Ok((None, results)),
                Err(Error::Invalid(message)) => Ok((Some(message), MultiValue::new())),
                Err(Error::Lua(error)) => Err(*error),
            }
        };
        table.raw_set(function, lua.create_function(call)?)?;
    }
    Ok(table)
}
