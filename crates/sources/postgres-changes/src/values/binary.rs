//! Writes the values that Debezium sends as bytes: decimals, bits and geometries.
//!
//! Invariant: a function that returns `Some` has appended exactly one JSON value.

use std::io::Write;

use super::scalars::{write_base64, write_hex_as_base64};

/// The most digits that a PostgreSQL `numeric` has. The limit matters, because the conversion takes
/// quadratic time.
const MAX_DIGITS: usize = 131_072 + 16_383;
/// The number of decimal digits that always fit a `u64`.
const WORD_DIGITS: usize = 19;
/// The flag in an EWKB value's type that says that a spatial reference id follows.
const HAS_SRID: u32 = 0x2000_0000;

/// Appends an integer as Java's `BigInteger` has it: the shortest two's complement, big-endian.
pub(super) fn write_decimal(digits: &[u8], is_negative: bool, out: &mut Vec<u8>) -> Option<()> {
    if digits.len() > MAX_DIGITS || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    // The least significant word comes first.
    let mut words: Vec<u64> = Vec::new();
    for group in digits.chunks(WORD_DIGITS) {
        let factor = 10_u128.pow(group.len() as u32);
        let mut carry = group.iter().fold(0, |sum, digit| sum * 10 + u64::from(digit - b'0'));
        for word in &mut words {
            let product = u128::from(*word) * factor + u128::from(carry);
            (*word, carry) = (product as u64, (product >> 64) as u64);
        }
        words.push(carry);
    }
    // An extra word leaves room for the sign bit.
    words.push(0);
    if is_negative {
        let mut carry = true;
        for word in &mut words {
            (*word, carry) = (!*word).overflowing_add(carry.into());
        }
    }
    let bytes: Vec<u8> = words.iter().rev().flat_map(|word| word.to_be_bytes()).collect();
    let mut shortest = bytes.as_slice();
    while let [0, 0..=0x7f, ..] | [0xff, 0x80..=0xff, ..] = shortest {
        shortest = &shortest[1..];
    }
    write_base64(shortest, out);
    Some(())
}

/// Appends bits as a little-endian number without leading zeros.
pub(super) fn write_bits(text: &[u8], out: &mut Vec<u8>) {
    let pack = |bits: &[u8]| bits.iter().fold(0, |byte, bit| byte << 1 | (bit & 1));
    let mut bytes: Vec<u8> = text.rchunks(8).map(pack).collect();
    while bytes.pop_if(|last| *last == 0).is_some() {}
    write_base64(&bytes, out);
}

/// Appends a `point` as its coordinates and as WKB.
pub(super) fn write_point(text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let (x, y) =
        str::from_utf8(text).ok()?.strip_prefix('(')?.strip_suffix(')')?.split_once(',')?;
    let parse = |number: &str| number.parse::<f64>().ok().filter(|number| number.is_finite());
    let x = parse(x)?;
    let y = parse(y)?;
    write!(out, "{{\"x\":{x:?},\"y\":{y:?},\"wkb\":").ok()?;
    // The WKB header says little-endian, and geometry type 1 (point).
    write_base64(&[&[1, 1, 0, 0, 0][..], &x.to_le_bytes(), &y.to_le_bytes()].concat(), out);
    out.extend_from_slice(b",\"srid\":null}");
    Some(())
}

/// Appends a value of PostGIS, whose text is EWKB in hexadecimal.
pub(super) fn write_geometry(hex: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let read_word = |at: usize| {
        let word = u32::from_str_radix(str::from_utf8(hex.get(at..at + 8)?).ok()?, 16).ok()?;
        Some(if hex.starts_with(b"01") { word.swap_bytes() } else { word })
    };
    out.extend_from_slice(b"{\"wkb\":");
    write_hex_as_base64(hex, out)?;
    match read_word(2)? & HAS_SRID {
        0 => write!(out, ",\"srid\":null}}").ok(),
        _ => write!(out, ",\"srid\":{}}}", read_word(10)?.cast_signed()).ok(),
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    proptest::proptest! {
        #[test]
        fn a_decimal_is_the_shortest_twos_complement(bits in i128::MIN.., shift in 0..128_u32) {
            let (number, mut out): (i128, _) = (bits >> shift, Vec::new());
            let digits = number.unsigned_abs().to_string();
            write_decimal(digits.as_bytes(), number < 0, &mut out).unwrap();
            let sign_bits = number.leading_zeros().max(number.leading_ones()) as usize;
            let expected = STANDARD.encode(&number.to_be_bytes()[(sign_bits - 1) / 8..]);
            assert_eq!(out, format!("\"{expected}\"").as_bytes());
        }
    }
}
