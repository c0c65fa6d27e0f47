//! Tokens from a file or from a program's output.
//!
//! Invariant: a program runs without a shell, and is killed when its fetch ends.

use std::io;
use std::path::PathBuf;
use std::process::Stdio;

use postrider_core::Result;
use postrider_settings::{decode_text, read_value_file};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

use super::error::{outage_error, quote_safely, refusal_error};
use super::token::AccessToken;

/// The most that a program may print on each stream. A token has a few KiB.
const MAX_OUTPUT_BYTES: usize = 64 << 10;
/// `EX_TEMPFAIL` of `sysexits.h`.
const TEMPORARY_FAILURE: i32 = 75;
const FORMS: &str = "it must be one line with the token, or JSON with access_token";

/// Reads a token from a file. Every failure is `Transient`, because the program that writes the
/// file may start later or be in the middle of a write.
pub(super) async fn read_file(path: PathBuf) -> Result<AccessToken> {
    let text = tokio::task::spawn_blocking(move || read_value_file(&path)).await;
    let text = text.unwrap_or_else(|cause| Err(cause.to_string().into()));
    let text = text.map_err(|cause| {
        outage_error(format!("token_file: {}", cause.problem()))
            .with_remedy(cause.remedy().unwrap_or_default())
    })?;
    parse(&text).ok_or_else(|| outage_error("token_file: the file is no token").with_remedy(FORMS))
}

pub(super) async fn run_command(words: &[String]) -> Result<AccessToken> {
    let (program, arguments) = words.split_first().expect("the settings were checked");
    // Errors show only the first word, because the user may have put the whole command line, with a
    // secret, into the first string.
    let name = program.split_whitespace().next().unwrap_or_default();
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn().map_err(|cause| {
        let text = format!("token_command: cannot start {name} ({cause})");
        match cause.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied => refusal_error(text)
                .with_remedy("name a program, and give each argument as a string of its own"),
            _ => outage_error(text),
        }
    })?;
    let stdout = read_output(child.stdout.take().expect("it is piped"));
    let stderr = read_output(child.stderr.take().expect("it is piped"));
    let (stdout, stderr, status) = tokio::try_join!(stdout, stderr, child.wait())
        .map_err(|cause| refusal_error(format!("token_command: {name}: {cause}")))?;
    let stdout = decode_text(&stdout).unwrap_or_default();
    if !status.success() {
        let message = quote_safely(&String::from_utf8_lossy(&stderr), stdout.trim());
        let text =
            format!("token_command: {name} failed ({status}) {message}").trim_end().to_owned();
        let is_temporary = matches!(status.code(), None | Some(TEMPORARY_FAILURE));
        return Err(if is_temporary { outage_error(text) } else { refusal_error(text) });
    }
    parse(&stdout).ok_or_else(|| {
        refusal_error(format!("token_command: the output of {name} is no token")).with_remedy(FORMS)
    })
}

async fn read_output(stream: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.take(MAX_OUTPUT_BYTES as u64 + 1).read_to_end(&mut bytes).await?;
    if bytes.len() > MAX_OUTPUT_BYTES {
        return Err(io::Error::other("it printed more than 64 KiB; print only the token"));
    }
    Ok(bytes)
}

fn parse(text: &str) -> Option<AccessToken> {
    let Ok(answer @ Value::Object(_)) = serde_json::from_str(text) else {
        return AccessToken::from_line(text.trim());
    };
    // `expires_in` counts from when the JSON was saved, which may be long ago. So the expiry inside
    // the token takes precedence.
    let (token, end) = AccessToken::from_json(&answer)?;
    Some(AccessToken { expires_at: token.expires_at.or(end), ..token })
}
