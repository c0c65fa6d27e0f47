//! Checks the server's replies (RESP) against limits, before the client library decodes them.
//!
//! Invariant: a declared length that is too large is refused before its bytes arrive.

use postrider_transport::{Allowance, Scanner, Violation};

/// Largest reply, in bytes. The largest real one has an error text for each of 512 events.
const MAX_REPLY_BYTES: usize = 1 << 20;
/// The memory that a decoded value needs in addition to its text, in bytes. It counts towards the
/// reply's size.
const VALUE_BYTES: usize = 64;
/// Deepest nesting. The list of modules in the reply to `HELLO` has four levels.
const MAX_DEPTH: usize = 8;
/// The fewest bytes that a request counts as when it raises the `Allowance`, the limit on what the
/// server may send: `INFO` is short, but its reply is long.
const MIN_REQUEST_BYTES: usize = 2 << 10;
const LINE_END: &[u8] = b"\r\n";
const MALFORMED: Violation = "something that is not a Redis reply";
const TOO_LARGE: Violation = "a reply of more than 1 MiB";

/// Tracks the size and the nesting of the replies on one connection.
#[derive(Default)]
pub(crate) struct ReplyScanner {
    /// The start of a line whose end has not arrived.
    line: Vec<u8>,
    /// Bytes until the end of the current string.
    skip: usize,
    /// For each unfinished array, map or set, how many of its values are still to come.
    open: Vec<usize>,
    reply_bytes: usize,
    allowance: Allowance,
}

impl ReplyScanner {
    fn count_bytes(&mut self, bytes: usize) -> Result<(), Violation> {
        self.reply_bytes += bytes;
        if self.reply_bytes > MAX_REPLY_BYTES {
            return Err(TOO_LARGE);
        }
        self.allowance.spend(bytes)
    }

    /// Checks the line that starts a value.
    fn check_line(&mut self) -> Result<(), Violation> {
        let [kind, text @ .., _, _] = self.line.as_slice() else { return Err(MALFORMED) };
        let (skip, children) = match (kind, text) {
            (b'+' | b'-' | b':' | b'_' | b',' | b'#' | b'(', _) | (b'$' | b'*', b"-1") => (0, 0),
            (b'$' | b'!' | b'=', _) => (parse_length(text)? + LINE_END.len(), 0),
            (b'*' | b'~', _) => (0, parse_length(text)?),
            (b'%', _) => (0, 2 * parse_length(text)?),
            (b'|', _) => (0, 2 * parse_length(text)? + 1),
            // Refuse push messages: the library would remember each subscription that one
            // announces.
            (b'>', _) => return Err("a push message without a subscription"),
            _ => return Err(MALFORMED),
        };
        self.skip = skip;
        self.count_bytes(skip + children * VALUE_BYTES)?;
        if let Some(missing) = self.open.last_mut() {
            *missing -= 1;
        }
        self.open.push(children);
        while self.open.last() == Some(&0) {
            self.open.pop();
        }
        if self.open.len() > MAX_DEPTH {
            return Err("a reply nested more than 8 levels deep");
        }
        if self.open.is_empty() {
            self.reply_bytes = 0;
            self.allowance.spend(VALUE_BYTES)?;
        }
        Ok(())
    }
}

fn parse_length(text: &[u8]) -> Result<usize, Violation> {
    let length = str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(MALFORMED)?;
    if length > MAX_REPLY_BYTES { Err(TOO_LARGE) } else { Ok(length) }
}

impl Scanner for ReplyScanner {
    fn scan(&mut self, mut bytes: &[u8]) -> Result<(), Violation> {
        while !bytes.is_empty() {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            bytes = &bytes[skipped..];
            let end = bytes.iter().position(|byte| *byte == b'\n').map_or(bytes.len(), |at| at + 1);
            self.count_bytes(end)?;
            self.line.extend_from_slice(&bytes[..end]);
            bytes = &bytes[end..];
            if self.line.ends_with(LINE_END) {
                self.check_line()?;
                self.line.clear();
            }
        }
        Ok(())
    }

    fn record_sent(&mut self, bytes: usize) {
        self.allowance.record_sent(bytes.max(MIN_REQUEST_BYTES));
    }
}
