//! Reads text files in the encodings and with the line ends that Windows and editors save.
//!
//! Invariant: no error repeats a file's content, and a legacy code page is never guessed.

use std::io::{self, Read};
use std::path::Path;

use postrider_core::Error;

use crate::Place;

/// The size limit. The largest expected file is the system's CA bundle, with about 200 KiB.
const MAX_FILE_BYTES: u64 = 4 << 20;
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Decodes UTF-8, UTF-16 or UTF-32, and drops the byte order mark. Line ends stay as they are.
///
/// # Errors
/// The location of the first invalid character.
pub fn decode_text(bytes: &[u8]) -> Result<String, Place> {
    let mut text = String::new();
    for character in decode(bytes) {
        match character {
            Some(BYTE_ORDER_MARK) if text.is_empty() => {}
            Some(character) => text.push(character),
            None => return Err(Place::of(&text, text.len())),
        }
    }
    Ok(text)
}

/// Returns the characters, with `None` for each invalid sequence.
fn decode(bytes: &[u8]) -> Vec<Option<char>> {
    // Without a byte order mark, UTF-16 is recognised by the zero bytes in its first two
    // characters.
    match bytes {
        [0xff, 0xfe, 0, 0, ..] => decode_utf32(bytes, u32::from_le_bytes),
        [0, 0, 0xfe, 0xff, ..] => decode_utf32(bytes, u32::from_be_bytes),
        [0xff, 0xfe, ..] | [1..=0x7f, 0, 1..=0xff, 0, ..] => {
            decode_utf16(bytes, u16::from_le_bytes)
        }
        [0xfe, 0xff, ..] | [0, 1..=0x7f, 0, 1..=0xff, ..] => {
            decode_utf16(bytes, u16::from_be_bytes)
        }
        _ => bytes
            .utf8_chunks()
            .flat_map(|part| part.valid().chars().map(Some).chain(mark_invalid(part.invalid())))
            .collect(),
    }
}

fn decode_utf16(bytes: &[u8], read: fn([u8; 2]) -> u16) -> Vec<Option<char>> {
    let (units, rest) = bytes.as_chunks::<2>();
    let characters = char::decode_utf16(units.iter().copied().map(read));
    characters.map(Result::ok).chain(mark_invalid(rest)).collect()
}

fn decode_utf32(bytes: &[u8], read: fn([u8; 4]) -> u32) -> Vec<Option<char>> {
    let (units, rest) = bytes.as_chunks::<4>();
    units.iter().copied().map(read).map(char::from_u32).chain(mark_invalid(rest)).collect()
}

fn mark_invalid(rest: &[u8]) -> Option<Option<char>> {
    rest.first().map(|_| None)
}

/// Reads a file as [`decode_text`] does, with `\n` for every line end.
///
/// # Errors
/// If the file is unreadable, larger than 4 MiB, or not Unicode. The error does not name the path.
pub fn read_text_file(path: &Path) -> io::Result<String> {
    let text = decode_text(&read_bytes(path)?).map_err(|Place { line, .. }| {
        let error = Error::permanent(format!("invalid UTF-8 in line {line}"));
        io::Error::new(io::ErrorKind::InvalidData, error.with_remedy("save the file as UTF-8"))
    })?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Reads a PEM file for a strict parser: without indentation, blank lines and byte order marks.
///
/// # Errors
/// If the file is unreadable or larger than 4 MiB. The error does not name the path.
pub fn read_pem_file(path: &Path) -> io::Result<Vec<u8>> {
    // A PEM file's comments may have any encoding. Concatenated files may have byte order marks in
    // the middle, or no line end between two blocks.
    let characters = decode(&read_bytes(path)?).into_iter().map(|one| one.unwrap_or('?'));
    let text: String = characters.filter(|one| *one != BYTE_ORDER_MARK).collect();
    let text = text.replace('\u{a0}', " ").replace("----------BEGIN", "-----\n-----BEGIN");
    let lines = text.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty());
    Ok(lines.flat_map(|line| line.bytes().chain(*b"\n")).collect())
}

fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        let text = format!("the file is larger than the limit of {MAX_FILE_BYTES} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_unicode_encoding_gives_the_same_text() {
        let text = "pä🔑\r\n";
        let marked = format!("\u{feff}{text}");
        let mut forms: Vec<Vec<u8>> = vec![
            marked.chars().map(u32::from).flat_map(u32::to_le_bytes).collect(),
            marked.chars().map(u32::from).flat_map(u32::to_be_bytes).collect(),
        ];
        for text in [text, &marked] {
            forms.push(text.into());
            forms.push(text.encode_utf16().flat_map(u16::to_le_bytes).collect());
            forms.push(text.encode_utf16().flat_map(u16::to_be_bytes).collect());
        }
        for bytes in forms {
            assert_eq!(decode_text(&bytes).as_deref(), Ok(text), "{bytes:?}");
        }
        assert_eq!(decode_text(b"a\np\xe4ss"), Err(Place { line: 2, column: 2 }));
        assert_eq!(decode_text(b"\xff\xfea\0\n"), Err(Place { line: 1, column: 2 }));
    }

    #[test]
    fn pem_files_that_were_indented_and_joined_become_strict() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let saved = b"\xef\xbb\xbf-----BEGIN A----- \r\n\r\n  QQ==\r\n  -----END A-----";
        std::fs::write(&file, [&b"# \xe4\n"[..], saved, saved].concat()).expect("written");
        let clean = "-----BEGIN A-----\nQQ==\n-----END A-----\n".repeat(2);
        assert_eq!(read_pem_file(file.path()).expect("read"), format!("# ?\n{clean}").as_bytes());
    }
}
