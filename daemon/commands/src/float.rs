//! Floating-point arguments, and the arithmetic of `INCRBYFLOAT`. For that command, Redis uses the 80-bit `long double`
//! and 17 decimals, so that 0.1 + 0.2 is 0.3.

use rustc_apfloat::Float as _;
use rustc_apfloat::ieee::X87DoubleExtended;

use crate::protocol::{Limit, Reply};

/// Longest text of a number. Numbers must also be within the range of a double, as conversions take quadratic time.
const TEXT_BYTES_MAX: usize = 400;
const DECIMALS: usize = 17;
/// The exponent of a number whose 64-bit significand is its value.
const INTEGER_EXPONENT: i32 = 16_383 + 63;
const LIMB: u64 = 1_000_000_000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Float(X87DoubleExtended);

impl Float {
    pub(crate) fn parse(text: &[u8]) -> Result<Self, Reply> {
        let text = str::from_utf8(text).unwrap_or_default();
        match Some(text).filter(|text| text.len() <= TEXT_BYTES_MAX).and_then(read) {
            Some(number) => Ok(Self(number)),
            None if fits_long_double(text) => Err(Limit::ValueSize.error(format!(
                "ERR value is not a valid float: it must be within the range of a double, and have at most \
                 {TEXT_BYTES_MAX} characters"
            ))),
            None => Err(Reply::error("ERR value is not a valid float")),
        }
    }

    pub(crate) fn is_finite(self) -> bool {
        self.0.is_finite()
    }

    /// Adds two numbers, and formats the sum as Redis does.
    pub(crate) fn add(self, other: Self) -> Result<String, Reply> {
        let sum = (self.0 + other.0).value;
        if !sum.is_finite() {
            return Err(Reply::error("ERR increment would produce NaN or Infinity"));
        }
        if sum.ilogb() >= f64::MAX_EXP {
            return Err(Limit::ValueSize.error("ERR increment would exceed the range of a double"));
        }
        let significand = sum.to_bits() as u64;
        let exponent = (sum.to_bits() >> 64) as i32 & 0x7fff;
        let digits = match u32::try_from(INTEGER_EXPONENT - exponent) {
            Ok(shift) => fraction(significand, shift),
            Err(_) => integer(significand, exponent.abs_diff(INTEGER_EXPONENT)),
        };
        Ok(if sum.is_negative() && digits != "0" { format!("-{digits}") } else { digits })
    }
}

/// Parses a decimal number or an infinity. Returns `None` if it is invalid, or would overflow or round to zero.
pub(crate) fn parse_double(word: &[u8]) -> Option<f64> {
    let number: f64 = str::from_utf8(word).ok()?.parse().ok()?;
    let mut significand = word.iter().take_while(|byte| !matches!(byte, b'e' | b'E'));
    let is_out_of_range =
        (number == 0.0 || number.is_infinite()) && significand.any(|byte| matches!(byte, b'1'..=b'9'));
    (!number.is_nan() && !is_out_of_range).then_some(number)
}

/// Parses a score bound or a sort weight. For these, Redis allows leading spaces and any magnitude, and reads an empty
/// word as zero.
pub(crate) fn parse_double_leniently(word: &[u8]) -> Option<f64> {
    let text = if word.is_empty() { "0" } else { str::from_utf8(word.trim_ascii_start()).ok()? };
    text.parse().ok().filter(|number: &f64| !number.is_nan())
}

/// Whether the text is a number that Redis accepts, as far as its exponent tells.
fn fits_long_double(text: &str) -> bool {
    const EXPONENT_MAX: u32 = 4932;
    let exponent = text.split_once(['e', 'E']).map_or(Ok(0), |(_, digits)| digits.parse::<i32>());
    text.parse().is_ok_and(|number: f64| !number.is_nan())
        && exponent.is_ok_and(|it| it.unsigned_abs() <= EXPONENT_MAX)
}

/// Parses the same numbers as [`parse_double`], with extended precision.
fn read(text: &str) -> Option<X87DoubleExtended> {
    match parse_double(text.as_bytes())? {
        f64::INFINITY => Some(X87DoubleExtended::INFINITY),
        f64::NEG_INFINITY => Some(-X87DoubleExtended::INFINITY),
        0.0 => Some(X87DoubleExtended::ZERO),
        _ => text.parse().ok(),
    }
}

/// Formats `significand / 2^shift` in decimal, rounded to even and without trailing zeros.
fn fraction(significand: u64, shift: u32) -> String {
    let scale = 10_u128.pow(DECIMALS as u32);
    let scaled = u128::from(significand) * scale;
    let unit = 1_u128 << shift.min(126);
    let floor = scaled / unit;
    let twice_rest = 2 * (scaled % unit);
    let rounded = floor + u128::from(twice_rest > unit || twice_rest == unit && floor % 2 == 1);
    let text = format!("{}.{:0DECIMALS$}", rounded / scale, rounded % scale);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Formats `significand * 2^shift` in decimal.
fn integer(significand: u64, mut shift: u32) -> String {
    let mut limbs = vec![significand % LIMB, significand / LIMB % LIMB, significand / LIMB / LIMB];
    while shift > 0 {
        let step = shift.min(29);
        let mut carry = 0;
        for limb in &mut limbs {
            let product = (*limb << step) + carry;
            *limb = product % LIMB;
            carry = product / LIMB;
        }
        limbs.extend((carry > 0).then_some(carry));
        shift -= step;
    }
    let text: String = limbs.iter().rev().map(|limb| format!("{limb:09}")).collect();
    text.trim_start_matches('0').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(a: &str, b: &str) -> Result<String, Reply> {
        Float::parse(a.as_bytes())?.add(Float::parse(b.as_bytes())?)
    }

    #[test]
    fn float_sums_are_formatted_like_redis() {
        for (a, b, expected) in [
            ("0.1", "0.2", "0.3"),
            ("10.50", "0.1", "10.6"),
            ("5.0e3", "2.0e2", "5200"),
            ("1", "-1", "0"),
            ("-1e-30", "0", "0"),
            ("-.5", "+0.", "-0.5"),
            ("1e20", "0", "100000000000000000000"),
            ("1e30", "0", "1000000000000000000024696061952"),
        ] {
            assert_eq!(sum(a, b).unwrap(), expected);
        }
        assert_eq!(sum("1.5e308", "0").unwrap().len(), 309);
        for bad in ["", " 1", "1 ", "nan", "1e", "1e309", "1e-400", "1e99999999999999999999", "inf"] {
            assert!(sum(bad, "0").is_err(), "{bad}");
        }
    }
}
