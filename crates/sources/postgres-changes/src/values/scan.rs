//! Splits the text of an array, range, composite or other value that has parts.
//!
//! Invariant: each step consumes input or fails, so the time is linear in the text.

use std::borrow::Cow;

use super::scalars::write_string;

/// Appends the JSON of one part, or fails.
pub(super) type WritePart<'a> = &'a dyn Fn(&[u8], &mut Vec<u8>) -> Option<()>;

/// The part of a text that has not been read yet.
pub(super) struct Scanner<'a>(pub(super) &'a [u8]);

impl<'a> Scanner<'a> {
    /// Consumes `prefix` if it comes next.
    pub(super) fn skip(&mut self, prefix: &[u8]) -> bool {
        self.0.strip_prefix(prefix).map(|rest| self.0 = rest).is_some()
    }

    /// Consumes the next byte, which must be one of `bytes`.
    pub(super) fn take_one_of(&mut self, bytes: &[u8]) -> Option<u8> {
        let (first, rest) = self.0.split_first().filter(|(first, _)| bytes.contains(first))?;
        self.0 = rest;
        Some(*first)
    }

    /// Succeeds if the whole text has been read.
    pub(super) fn finish(&self) -> Option<()> {
        self.0.is_empty().then_some(())
    }

    /// Consumes a quoted part, or an unquoted part up to one of `ends`. An unquoted part that
    /// equals `null` gives `Some(None)`.
    pub(super) fn take_part(
        &mut self,
        ends: [u8; 2],
        null: &[u8],
    ) -> Option<Option<Cow<'a, [u8]>>> {
        if self.skip(b"\"") {
            return self.take_quoted().map(Some);
        }
        let length = self.0.iter().take_while(|byte| ![ends[0], ends[1]].contains(byte)).count();
        let (part, rest) = self.0.split_at(length);
        self.0 = rest;
        Some((part != null).then_some(Cow::Borrowed(part)))
    }

    /// Consumes up to the closing quote. Arrays escape with a backslash; ranges and composites
    /// double the character.
    fn take_quoted(&mut self) -> Option<Cow<'a, [u8]>> {
        let mut unescaped = Vec::new();
        loop {
            let length = self.0.iter().position(|byte| matches!(byte, b'"' | b'\\'))?;
            let (plain, rest) = self.0.split_at(length);
            if let [b'\\', byte, rest @ ..] | [b'"', byte @ b'"', rest @ ..] = rest {
                unescaped.extend_from_slice(plain);
                unescaped.push(*byte);
                self.0 = rest;
                continue;
            }
            self.0 = rest.strip_prefix(b"\"")?;
            if unescaped.is_empty() {
                return Some(Cow::Borrowed(plain));
            }
            unescaped.extend_from_slice(plain);
            return Some(Cow::Owned(unescaped));
        }
    }

    /// Consumes `{…}` and appends a JSON array. `write_item` consumes and appends one item.
    pub(super) fn write_list(
        &mut self,
        delimiter: u8,
        out: &mut Vec<u8>,
        write_item: &dyn Fn(&mut Self, &mut Vec<u8>) -> Option<()>,
    ) -> Option<()> {
        self.take_one_of(b"{")?;
        out.push(b'[');
        if !self.skip(b"}") {
            write_item(self, out)?;
            while self.take_one_of(&[delimiter, b'}'])? == delimiter {
                out.push(b',');
                write_item(self, out)?;
            }
        }
        out.push(b']');
        Some(())
    }

    /// Consumes an array of at most `dimensions` dimensions, and appends nested JSON arrays.
    pub(super) fn write_array(
        &mut self,
        delimiter: u8,
        dimensions: usize,
        write_element: WritePart<'_>,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        let dimensions = dimensions.checked_sub(1)?;
        self.write_list(delimiter, out, &|items, out| {
            if items.0.starts_with(b"{") {
                return items.write_array(delimiter, dimensions, write_element, out);
            }
            match items.take_part([delimiter, b'}'], b"NULL")? {
                Some(element) => write_element(&element, out)?,
                None => out.extend_from_slice(b"null"),
            }
            Some(())
        })
    }
}

/// Appends an `hstore` as an object.
pub(super) fn write_hstore(text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let mut pairs = Scanner(text);
    out.push(b'{');
    while !pairs.0.is_empty() {
        if pairs.0.len() < text.len() {
            pairs.skip(b", ").then(|| out.push(b','))?;
        }
        write_string(&pairs.take_part(*b"==", b"")??, out);
        pairs.skip(b"=>").then(|| out.push(b':'))?;
        match pairs.take_part(*b",,", b"NULL")? {
            Some(value) => write_string(&value, out),
            None => out.extend_from_slice(b"null"),
        }
    }
    out.push(b'}');
    Some(())
}

/// Appends a vector of pgvector as an array of numbers.
pub(super) fn write_vector(
    text: &[u8],
    write_number: WritePart<'_>,
    out: &mut Vec<u8>,
) -> Option<()> {
    let numbers = text.strip_prefix(b"[")?.strip_suffix(b"]")?;
    for (index, number) in numbers.split(|byte| *byte == b',').enumerate() {
        out.push(if index == 0 { b'[' } else { b',' });
        write_number(number, out)?;
    }
    out.push(b']');
    Some(())
}
