//! Creates small Lua values cheaply.

use mlua::{Error, Lua, Result};

/// The error that Lua raises for lack of memory.
pub(crate) const OUT_OF_MEMORY: &str = "not enough memory";
/// Values made from this much input exceed a script's memory limit by at most a few hundred kilobytes.
const INPUT_BYTES_MAX: usize = 4 << 10;

/// Runs a conversion, which must not call Lua code. For little input, the memory limit is checked once at the end. Otherwise
/// mlua wraps each allocation in a protected call, which costs more than the allocation.
pub(crate) fn convert<T>(lua: &Lua, input_bytes: usize, conversion: impl FnOnce() -> T) -> Result<T> {
    if input_bytes > INPUT_BYTES_MAX {
        return Ok(conversion());
    }
    let limit = lua.set_memory_limit(0)?;
    let converted = conversion();
    lua.set_memory_limit(limit)?;
    if limit > 0 && lua.used_memory() > limit {
        return Err(Error::MemoryError("not enough memory".to_owned()));
    }
    Ok(converted)
}
