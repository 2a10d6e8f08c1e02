//! The `bit` library, which operates on signed 32-bit integers.

use crate::library::{Arguments, Error, Functions, Results};

pub(crate) static FUNCTIONS: Functions = &[
    ("arshift", |call| shift(call, i32::wrapping_shr)),
    ("band", |call| fold(call, |a, b| a & b)),
    ("bnot", |call| call.results(!bits(call, 1)?)),
    ("bor", |call| fold(call, |a, b| a | b)),
    ("bswap", |call| call.results(bits(call, 1)?.swap_bytes())),
    ("bxor", |call| fold(call, |a, b| a ^ b)),
    ("lshift", |call| shift(call, i32::wrapping_shl)),
    ("rol", |call| shift(call, i32::rotate_left)),
    ("ror", |call| shift(call, i32::rotate_right)),
    ("rshift", |call| shift(call, |bits, by| bits.cast_unsigned().wrapping_shr(by).cast_signed())),
    ("tobit", |call| call.results(bits(call, 1)?)),
    ("tohex", to_hex),
];

/// The low 32 bits of an argument. The addition rounds the number and moves those bits to the end of the mantissa. Unlike
/// a cast, it gives Redis's results beyond 2^51 too.
fn bits(call: &Arguments<'_>, position: usize) -> Result<i32, Error> {
    Ok((call.number(position)? + (3_u64 << 51) as f64).to_bits() as i32)
}

fn fold(call: &Arguments<'_>, combine: fn(i32, i32) -> i32) -> Results {
    let step = |result, position| bits(call, position).map(|next| combine(result, next));
    call.results((2..=call.values.len()).try_fold(bits(call, 1)?, step)?)
}

fn shift(call: &Arguments<'_>, shifted: fn(i32, u32) -> i32) -> Results {
    call.results(shifted(bits(call, 1)?, bits(call, 2)?.cast_unsigned()))
}

/// The second argument is the number of digits, and selects uppercase if it is negative.
fn to_hex(call: &Arguments<'_>) -> Results {
    let number = bits(call, 1)?;
    let count = if call.values.len() < 2 { 8 } else { bits(call, 2)? };
    let digits = if count < 0 { format!("{number:08X}") } else { format!("{number:08x}") };
    call.results(&digits[digits.len().saturating_sub(count.unsigned_abs() as usize)..])
}
