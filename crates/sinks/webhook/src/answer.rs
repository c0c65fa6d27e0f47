//! Reads the body of a response, and turns a failed response into `Evidence`: the status and text
//! that are stored with a dead letter.
//!
//! Invariant: reading a body takes limited memory and time. Only the status decides the outcome.

use std::io::Read;
use std::time::Duration;

use flate2::bufread::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use http::Response;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderName};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use postrider_core::Evidence;
use tokio::time::{Instant, timeout_at};

use crate::credentials::Credentials;

/// A body up to this size is read to its end, so that its connection can be used again.
const MAX_READ_BYTES: usize = 64 * 1024;
/// How much of a failed response's body is decoded. This is more than a dead letter stores, because
/// the text shrinks when UTF-16 is decoded and long secrets are redacted.
const MAX_KEPT_BYTES: usize = 16 * 1024;
/// How long to wait for the body of a 2xx response, which is read only to reuse the connection. A
/// new connection costs less than a longer wait.
const SUCCESS_WAIT: Duration = Duration::from_millis(250);
/// How long to wait for the body of a response that is not 2xx: long enough for a lost packet to be
/// sent again.
const FAILURE_WAIT: Duration = Duration::from_secs(1);

/// Reads and discards the body of a 2xx response, so that the connection can be used again.
pub(crate) async fn discard_body(mut body: Incoming, deadline: Instant) {
    if body.size_hint().exact() != Some(0) {
        let deadline = deadline.min(Instant::now() + SUCCESS_WAIT);
        let _ = timeout_at(deadline, read_body(&mut body, |_| {})).await;
    }
}

/// Returns a failed response's status, and the part of its body that arrives in time, with the
/// sink's credentials redacted.
pub(crate) async fn read_evidence(
    mut response: Response<Incoming>,
    credentials: &Credentials,
    deadline: Instant,
) -> Evidence {
    let mut body = Vec::<u8>::new();
    let keep = |chunk: &[u8]| body.extend(chunk.iter().take(MAX_KEPT_BYTES - body.len()));
    let deadline = deadline.min(Instant::now() + FAILURE_WAIT);
    let has_ended =
        timeout_at(deadline, read_body(response.body_mut(), keep)).await.unwrap_or(false);
    let read_header = |name: HeaderName| {
        let value = response.headers().get(name).and_then(|value| value.to_str().ok());
        value.unwrap_or_default().to_ascii_lowercase()
    };
    let status = response.status().as_u16();
    let Some((plain, is_whole)) = decompress(&body, &read_header(CONTENT_ENCODING)) else {
        return Evidence::new(status, "[Postrider cannot decompress this answer]");
    };
    let text = decode_text(&plain, &read_header(CONTENT_TYPE));
    Evidence::new(status, credentials.redact(&text, has_ended && is_whole))
}

/// Passes each chunk of the body to `take`. Returns whether the body ended within `MAX_READ_BYTES`.
async fn read_body(body: &mut Incoming, mut take: impl FnMut(&[u8])) -> bool {
    let mut read = 0;
    while read <= MAX_READ_BYTES {
        match body.frame().await.transpose() {
            Ok(Some(frame)) => {
                let chunk = frame.into_data().unwrap_or_default();
                read += chunk.len();
                take(&chunk);
            }
            end => return end.is_ok(),
        }
    }
    false
}

/// Decompresses up to `MAX_KEPT_BYTES` of a body, and also returns whether that is the whole
/// content. Some servers compress a response although the request did not ask for it.
fn decompress(body: &[u8], coding: &str) -> Option<(Vec<u8>, bool)> {
    let read = |decoder: &mut dyn Read| {
        let mut plain = Vec::new();
        let end = decoder.take(MAX_KEPT_BYTES as u64).read_to_end(&mut plain);
        let is_whole = end.is_ok_and(|bytes| bytes < MAX_KEPT_BYTES);
        (is_whole || !plain.is_empty()).then_some((plain, is_whole))
    };
    let decoded = match coding {
        "" | "identity" => read(&mut &*body),
        "gzip" | "x-gzip" => read(&mut MultiGzDecoder::new(body)),
        // Some servers leave out the zlib wrapper.
        "deflate" => {
            read(&mut ZlibDecoder::new(body)).or_else(|| read(&mut DeflateDecoder::new(body)))
        }
        _ => None,
    };
    // A proxy may have decompressed the body and kept `Content-Encoding`, so try it as plain text.
    decoded.or_else(|| read(&mut str::from_utf8(body).ok()?.as_bytes()))
}

/// Decodes UTF-16 and Latin-1 if they are declared, and anything else as UTF-8.
fn decode_text(bytes: &[u8], content_type: &str) -> String {
    let from_utf16 = |bytes: &[u8], to_unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(to_unit).collect();
        String::from_utf16_lossy(&units)
    };
    let charset = content_type.split(';').find_map(|part| part.trim().strip_prefix("charset="));
    match (bytes, charset.unwrap_or_default().trim_matches('"')) {
        ([0xef, 0xbb, 0xbf, rest @ ..], _) => String::from_utf8_lossy(rest).into_owned(),
        ([0xfe, 0xff, rest @ ..], _) | (rest, "utf-16be") => from_utf16(rest, u16::from_be_bytes),
        ([0xff, 0xfe, rest @ ..], _) | (rest, "utf-16" | "utf-16le") => {
            from_utf16(rest, u16::from_le_bytes)
        }
        (_, "iso-8859-1" | "latin1" | "windows-1252") if str::from_utf8(bytes).is_err() => {
            bytes.iter().copied().map(char::from).collect()
        }
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}
