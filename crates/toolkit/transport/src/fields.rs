//! Takes fields from the front of a binary protocol's frame, for the code that checks a server's
//! bytes (`Scanner`).
//!
//! Invariant: nothing is allocated, and nothing is read beyond the input's end.

use crate::scanner::Violation;

/// Removes the first `bytes` bytes from `input`, and returns them.
///
/// # Errors
/// If the input is shorter.
pub fn take<'a>(input: &mut &'a [u8], bytes: usize) -> Result<&'a [u8], Violation> {
    input.split_off(..bytes).ok_or("a value that is longer than its frame")
}

/// Takes a big-endian number of `width` bytes. High bytes that do not fit are dropped.
///
/// # Errors
/// If the input is shorter.
pub fn take_number(input: &mut &[u8], width: usize) -> Result<usize, Violation> {
    Ok(take(input, width)?.iter().fold(0, |number, byte| (number << 8) | usize::from(*byte)))
}

/// Takes a length of `width` bytes, and then as many bytes as it says.
///
/// # Errors
/// If the input is shorter.
pub fn take_sized<'a>(input: &mut &'a [u8], width: usize) -> Result<&'a [u8], Violation> {
    let length = take_number(input, width)?;
    take(input, length)
}
