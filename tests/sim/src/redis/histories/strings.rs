//! A model of the commands on parts of strings.

/// The summary of a reply's bytes, unless there are none: their number, and a checksum.
pub(super) fn summary(bytes: &[u8]) -> Vec<i64> {
    let sum = bytes.iter().fold(0_i64, |sum, byte| sum.wrapping_mul(31).wrapping_add((*byte).into()));
    if bytes.is_empty() { Vec::new() } else { vec![bytes.len() as i64, sum] }
}

fn get_bits(value: &[u8], first: usize, width: usize) -> i64 {
    let bit = |at: usize| value.get(at / 8).map_or(0, |byte| byte >> (7 - at % 8) & 1);
    (first..first + width).fold(0, |number, at| number << 1 | i64::from(bit(at)))
}

fn set_bits(value: &mut Vec<u8>, first: usize, width: usize, number: i64) {
    value.resize(value.len().max((first + width).div_ceil(8)), 0);
    for (shift, at) in (first..first + width).rev().enumerate() {
        let mask = 0x80 >> (at % 8);
        value[at / 8] = if number >> shift & 1 == 1 { value[at / 8] | mask } else { value[at / 8] & !mask };
    }
}

/// Runs a command, given the numbers among its arguments. Every field is a `u13`, and no range is reversed.
pub(super) fn run(name: &str, value: &mut Vec<u8>, numbers: &[i64]) -> Vec<i64> {
    let len = value.len();
    let offset =
        |at: usize| if numbers[at] < 0 { (len as i64 + numbers[at]).max(0) } else { numbers[at] } as usize;
    let range = || offset(0).min(len)..(offset(1) + 1).min(len);
    match name {
        "GET" => summary(value),
        "GETRANGE" => summary(&value[range()]),
        "STRLEN" => vec![len as i64],
        "BITCOUNT" => vec![value[range()].iter().map(|byte| i64::from(byte.count_ones())).sum()],
        "GETBIT" => vec![get_bits(value, offset(0), 1)],
        "SETBIT" => {
            let old = get_bits(value, offset(0), 1);
            set_bits(value, offset(0), 1, numbers[1]);
            vec![old]
        }
        "BITFIELD" => {
            let sum = (get_bits(value, offset(0), 13) + numbers[1]) % (1 << 13);
            set_bits(value, offset(0), 13, sum);
            vec![sum]
        }
        "APPEND" | "SETRANGE" => {
            let start = if name == "APPEND" { len } else { offset(0) };
            let text = numbers[numbers.len() - 1].to_string();
            value.resize(len.max(start + text.len()), 0);
            value[start..][..text.len()].copy_from_slice(text.as_bytes());
            vec![value.len() as i64]
        }
        _ => panic!("the model lacks {name}"),
    }
}
