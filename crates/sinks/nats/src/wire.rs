//! Parses the frames that a NATS server sends to a publisher, within size limits.
//!
//! Invariant: an incomplete frame never holds more than one line and one message at their limits.

use postrider_transport::Violation;

/// Longest line, in bytes. The longest real one is an `INFO` that lists a cluster's servers.
pub(crate) const MAX_LINE_BYTES: usize = 64 << 10;
/// Largest message, in bytes. The largest real one describes a stream with all its subjects.
pub(crate) const MAX_MESSAGE_BYTES: usize = 512 << 10;
/// Ends a line, a header and a message.
pub(crate) const LINE_END: &[u8] = b"\r\n";
pub(crate) const MALFORMED: Violation = "something that is not the NATS protocol";

/// A frame that a server sends.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Frame<'a> {
    /// The server's description of itself, as JSON.
    Info(&'a str),
    /// An answer. It has no payload if nobody listens on the request's subject.
    Message {
        subject: &'a str,
        payload: Option<&'a [u8]>,
    },
    Error(&'a str),
    Ping,
    Pong,
    Ok,
}

/// Returns the first frame and its length in bytes, or `None` if it is incomplete.
///
/// # Errors
/// If the frame is malformed or too large.
pub(crate) fn parse_frame(bytes: &[u8]) -> Result<Option<(Frame<'_>, usize)>, Violation> {
    let Some(end) = bytes.iter().take(MAX_LINE_BYTES).position(|byte| *byte == b'\n') else {
        let has_room = bytes.len() < MAX_LINE_BYTES;
        return if has_room { Ok(None) } else { Err("a line of more than 64 KiB") };
    };
    let (line, rest) = bytes.split_at(end + 1);
    let text = str::from_utf8(line).map_err(|_| MALFORMED)?.trim_ascii_end();
    let (verb, arguments) = text.split_once(' ').unwrap_or((text, ""));
    let frame = match verb {
        "MSG" | "HMSG" => {
            let message = parse_message(verb, arguments, rest)?;
            return Ok(message.map(|(frame, length)| (frame, line.len() + length)));
        }
        "INFO" => Frame::Info(arguments),
        "-ERR" => Frame::Error(arguments.trim_matches('\'')),
        "PING" => Frame::Ping,
        "PONG" => Frame::Pong,
        "+OK" => Frame::Ok,
        _ => return Err(MALFORMED),
    };
    Ok(Some((frame, line.len())))
}

/// Parses a message whose `arguments` are `subject sid [reply-to] [header-bytes] total-bytes`.
/// Also returns how many bytes of `rest` it takes. Returns `None` if it is incomplete.
fn parse_message<'a>(
    verb: &str,
    arguments: &'a str,
    rest: &'a [u8],
) -> Result<Option<(Frame<'a>, usize)>, Violation> {
    let mut words = arguments.split_ascii_whitespace();
    let (Some(subject), Some(_)) = (words.next(), words.next()) else { return Err(MALFORMED) };
    let mut take_length = || words.next_back().and_then(|word| word.parse().ok()).ok_or(MALFORMED);
    let total_bytes: usize = take_length()?;
    let header_bytes = if verb == "HMSG" { take_length()? } else { 0 };
    if total_bytes > MAX_MESSAGE_BYTES {
        return Err("a message of more than 512 KiB");
    }
    let Some(message) = rest.get(..total_bytes + LINE_END.len()) else { return Ok(None) };
    let content = message.strip_suffix(LINE_END).ok_or(MALFORMED)?;
    let (headers, payload) = content.split_at_checked(header_bytes).ok_or(MALFORMED)?;
    let payload = (!headers.starts_with(b"NATS/1.0 503")).then_some(payload);
    Ok(Some((Frame::Message { subject, payload }, message.len())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_returned_only_when_it_is_complete() {
        let message = |payload| Frame::Message { subject: "a", payload };
        for (text, frame) in [
            ("INFO {} \r\n", Frame::Info("{}")),
            ("-ERR 'Stale Connection'\r\n", Frame::Error("Stale Connection")),
            ("MSG a 1  4\r\nx\r\ny\r\n", message(Some(b"x\r\ny"))),
            ("HMSG a 1 b 12 14\r\nNATS/1.0\r\n\r\n{}\r\n", message(Some(b"{}"))),
            ("HMSG a 1 16 16\r\nNATS/1.0 503\r\n\r\n\r\n", message(None)),
        ] {
            let bytes = format!("{text}PING\r\n").into_bytes();
            assert_eq!(parse_frame(&bytes), Ok(Some((frame, text.len()))));
            assert!((0..text.len()).all(|end| parse_frame(&bytes[..end]) == Ok(None)), "{text}");
        }
    }
}
