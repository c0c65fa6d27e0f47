//! Writes strings, numbers, bytes and documents as JSON.
//!
//! Invariant: a function that returns `Some` has appended exactly one JSON value.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::IgnoredAny;

/// The deepest `jsonb` that is written as JSON rather than as a string. Many parsers refuse more
/// than 128 levels in all.
const MAX_JSON_DEPTH: usize = 64;
/// The longest run of digits in a `jsonb` that is written as JSON rather than as a string. Many
/// parsers refuse numbers beyond 10^308.
const MAX_JSON_DIGITS: usize = 300;
/// The number of bytes that are converted to base64 at once. It is a multiple of three, so only the
/// last block is padded.
const BASE64_BLOCK_BYTES: usize = 192;

/// Appends a JSON string. Invalid UTF-8 becomes U+FFFD.
pub(crate) fn write_string(text: &[u8], out: &mut Vec<u8>) {
    // A fold without an early exit lets the compiler check many bytes at once.
    let is_special = |byte: u8| !(0x20..0x80).contains(&byte) | (byte == b'"') | (byte == b'\\');
    if text.iter().fold(false, |found, byte| found | is_special(*byte)) {
        // Writing to a vector can't fail.
        let _ = match str::from_utf8(text) {
            Ok(valid) => serde_json::to_writer(out, valid),
            Err(_) => serde_json::to_writer(out, &*String::from_utf8_lossy(text)),
        };
    } else {
        out.reserve(text.len() + 2);
        out.push(b'"');
        out.extend_from_slice(text);
        out.push(b'"');
    }
}

pub(super) fn write_boolean(text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    out.extend_from_slice(match text {
        b"t" => b"true",
        b"f" => b"false",
        _ => return None,
    });
    Some(())
}

/// Returns the text after its leading digits, or `None` if it does not begin with a digit.
fn skip_digits(text: &[u8]) -> Option<&[u8]> {
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    if digits > 0 { text.get(digits..) } else { None }
}

/// Appends the text if it is a JSON number.
pub(super) fn write_number(text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let mut rest = match text {
        // Some parsers read `-0` as an integer, and lose the sign.
        b"-0" => return write_number(b"-0.0", out),
        [b'-', b'0', rest @ ..] | [b'0', rest @ ..] => rest,
        [b'-', rest @ ..] | rest => skip_digits(rest)?,
    };
    if let [b'.', fraction @ ..] = rest {
        rest = skip_digits(fraction)?;
    }
    if let [b'e', b'+' | b'-', exponent @ ..] = rest {
        rest = skip_digits(exponent)?;
    }
    rest.is_empty().then(|| out.extend_from_slice(text))
}

pub(super) fn write_base64(bytes: &[u8], out: &mut Vec<u8>) {
    write_string(STANDARD.encode(bytes).as_bytes(), out);
}

/// Appends the bytes that hexadecimal digits stand for, as a string in base64.
pub(super) fn write_hex_as_base64(hex: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let parse = |digit: u8| char::from(digit).to_digit(16).map(|value| value as u8);
    let mut bytes = [0; BASE64_BLOCK_BYTES];
    let mut encoded = [0; BASE64_BLOCK_BYTES / 3 * 4];
    out.push(b'"');
    for block in hex.chunks(2 * BASE64_BLOCK_BYTES) {
        let (pairs, []) = block.as_chunks() else { return None };
        for (byte, [high, low]) in bytes.iter_mut().zip(pairs) {
            *byte = parse(*high)? << 4 | parse(*low)?;
        }
        let length = STANDARD.encode_slice(&bytes[..pairs.len()], &mut encoded).ok()?;
        out.extend_from_slice(&encoded[..length]);
    }
    out.push(b'"');
    Some(())
}

/// Appends a JSON document unchanged, if it is an object or an array that common parsers accept.
///
/// A scalar is not embedded: JSON's `null` would look like SQL's NULL, and a string would look like
/// a document that was not embedded.
pub(super) fn write_document(text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    if !matches!(text.first(), Some(b'{' | b'[')) || !is_within_limits(text) {
        return None;
    }
    serde_json::from_str::<IgnoredAny>(str::from_utf8(text).ok()?).ok()?;
    out.extend_from_slice(text);
    Some(())
}

/// Returns whether a document's depth and numbers are within the limits, and it has no line break
/// or surrogate escape.
fn is_within_limits(text: &[u8]) -> bool {
    let mut depth = 0_usize;
    let mut digits = 0;
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        digits = if byte.is_ascii_digit() { digits + 1 } else { 0 };
        match byte {
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.saturating_sub(1),
            b'\n' | b'\r' => return false,
            b'"' => loop {
                match bytes.find(|byte| matches!(byte, b'"' | b'\\')) {
                    Some(b'"') | None => break,
                    _ if matches!(bytes.as_slice(), [b'u', b'd' | b'D', ..]) => return false,
                    _ => drop(bytes.next()),
                }
            },
            _ => {}
        }
        if depth > MAX_JSON_DEPTH || digits > MAX_JSON_DIGITS {
            return false;
        }
    }
    true
}
