//! Checks configured bearer tokens, and reads the token of a request.
//!
//! Invariant: a token is too long to be guessed, because no server limits the number of guesses.

use axum::http::{HeaderMap, header};

/// The shortest token: 128 bits as hexadecimal digits.
const MIN_TOKEN_BYTES: usize = 32;

/// Checks a configured token.
///
/// # Errors
/// What is wrong, and how to create a good token.
pub fn check_token(token: &str) -> Result<(), (String, &'static str)> {
    if token.len() >= MIN_TOKEN_BYTES && token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(());
    }
    let problem = format!("needs {MIN_TOKEN_BYTES} or more ASCII characters and no spaces");
    Err((problem, "create one with openssl rand -hex 32"))
}

/// Returns the token of `Authorization: Bearer TOKEN`.
pub fn read_bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim_start())
}
