//! The settings of `cjson`. Scripts of all users share the Lua state, so a change lasts only until its script ends.
//! Each instance from `cjson.new` has its own settings.

use std::ops::RangeInclusive;

use mlua::{IntoLuaMulti, Lua, Value};

use crate::library::{Arguments, DEPTH_MAX, Error, Results};

/// The default and maximum number of significant digits in an encoded number.
pub(super) const PRECISION_MAX: usize = 14;
pub(super) const INTEGER_MAX: usize = i32::MAX as usize;

#[derive(Clone, Copy)]
pub(crate) struct Settings {
    /// Whether an excessively sparse array is encoded as an object, instead of being an error.
    pub(super) converts_sparse: bool,
    /// An array is excessively sparse if its length exceeds this multiple of its number of values. 0 means never.
    pub(super) sparse_ratio: usize,
    /// Arrays up to this length are never excessively sparse.
    pub(super) sparse_safe: usize,
    pub(super) encode_depth: usize,
    pub(super) decode_depth: usize,
    pub(super) precision: usize,
    /// Whether NaN and the infinities are written as they are, unless they are written as `null`.
    pub(super) encodes_invalid_numbers: bool,
    pub(super) encodes_invalid_as_null: bool,
    /// Whether numbers that JSON does not allow are accepted.
    pub(super) decodes_invalid_numbers: bool,
    /// Scripts can set and read this, but it has no effect.
    pub(super) keeps_buffer: bool,
}

impl Settings {
    pub(crate) const DEFAULT: Self = Self {
        converts_sparse: false,
        sparse_ratio: 2,
        sparse_safe: 10,
        encode_depth: DEPTH_MAX,
        decode_depth: DEPTH_MAX,
        precision: PRECISION_MAX,
        encodes_invalid_numbers: false,
        encodes_invalid_as_null: false,
        decodes_invalid_numbers: true,
        keeps_buffer: true,
    };

    pub(super) fn of(call: &Arguments<'_>) -> Result<Self, Error> {
        Ok(match &call.instance {
            Some(instance) => *instance.borrow::<Self>()?,
            None => call.lua.app_data_ref::<Self>().map_or(Self::DEFAULT, |settings| *settings),
        })
    }

    pub(crate) fn reset(lua: &Lua) {
        lua.remove_app_data::<Self>();
    }
}

/// Runs a function that may change settings, and returns their values.
pub(super) fn change<T: IntoLuaMulti>(
    call: &Arguments<'_>,
    run: impl FnOnce(&mut Settings) -> Result<T, Error>,
) -> Results {
    let mut settings = Settings::of(call)?;
    let values = run(&mut settings)?;
    match &call.instance {
        Some(instance) => *instance.borrow_mut()? = settings,
        None => _ = call.lua.set_app_data(settings),
    }
    call.results(values)
}

/// Copies an optional argument to a setting, and returns the setting.
pub(super) fn flag(call: &Arguments<'_>, setting: &mut bool) -> Result<bool, Error> {
    match call.get(1) {
        Value::Nil => {}
        Value::Boolean(truth) => *setting = *truth,
        Value::String(text) if *text == "on" || *text == "off" => *setting = *text == "on",
        _ => return Err(call.error(1, "expected a boolean, 'on' or 'off'")),
    }
    Ok(*setting)
}

/// Like [`flag`], for `encode_invalid_numbers`, which can also be `null`.
pub(super) fn invalid_numbers(call: &Arguments<'_>, settings: &mut Settings) -> Result<Value, Error> {
    if !call.get(1).is_nil() {
        settings.encodes_invalid_as_null = call.get(1).as_string().is_some_and(|text| *text == "null");
    }
    Ok(if settings.encodes_invalid_as_null {
        Value::String(call.lua.create_string("null")?)
    } else {
        Value::Boolean(flag(call, &mut settings.encodes_invalid_numbers)?)
    })
}

/// Like [`flag`], for the integer at this position.
pub(super) fn integer(
    call: &Arguments<'_>,
    position: usize,
    allowed: RangeInclusive<usize>,
    setting: &mut usize,
) -> Result<usize, Error> {
    let value =
        call.integer_or(position, *setting as i64)?.try_into().ok().filter(|value| allowed.contains(value));
    let (min, max) = allowed.into_inner();
    *setting =
        value.ok_or_else(|| call.error(position, &format!("expected integer between {min} and {max}")))?;
    Ok(*setting)
}
