//! Reads the file that `file:PATH` names.
//!
//! Invariant: the file's text is never part of an error.

use std::path::Path;

use postrider_core::{Error, ErrorKind, Notice, Secret};

use crate::advise;
use crate::text_file::read_text_file;

/// The size limit of a file that `file:` names. Secrets and URLs are short.
const MAX_FILE_BYTES: u64 = 64 * 1024;

/// Replaces a secret with what its file holds now, and returns whether it changed.
///
/// # Errors
/// `Transient` if the file is missing, empty or too large. The secret then keeps its text.
pub fn reload_secret(secret: &mut Secret) -> Result<bool, Error> {
    let Some(file) = secret.file() else { return Ok(false) };
    let text = read_value_file(file).map_err(|notice| notice.to_error(ErrorKind::Transient))?;
    let current = Secret::new(text).with_file(file);
    let has_changed = current != *secret;
    *secret = current;
    Ok(has_changed)
}

pub(crate) fn is_url(text: &str) -> bool {
    let is_in_scheme = |c: char| c.is_ascii_alphanumeric() || "+-:".contains(c);
    text.split_once("://").is_some_and(|(scheme, _)| scheme.chars().all(is_in_scheme))
}

/// Reads a file that holds one value, without the line ends and blank lines after it.
///
/// Spaces in the value's own line are kept, because they may belong to a password. Only a URL is
/// trimmed.
///
/// # Errors
/// A message that says what is wrong with the file and what to do.
pub fn read_value_file(path: &Path) -> Result<String, Notice> {
    const ONLY_THE_VALUE: &str = "use a file that contains only the value";
    let shown = path.display();
    let describe_error = |error: std::io::Error| {
        let own = error.get_ref().and_then(|cause| cause.downcast_ref::<Error>());
        let notice = own.map_or_else(|| error.to_string().into(), Error::to_notice);
        notice.prefixed(&format!("can't read {shown}: "))
    };
    let metadata = std::fs::metadata(path).map_err(describe_error)?;
    if !metadata.is_file() {
        return Err(advise(format!("{shown} is not a regular file"), ONLY_THE_VALUE));
    }
    let size = metadata.len();
    if size > MAX_FILE_BYTES {
        let problem = format!("{shown} has {size} bytes, but only {MAX_FILE_BYTES} are allowed");
        return Err(advise(problem, ONLY_THE_VALUE));
    }
    let text = read_text_file(path).map_err(describe_error)?;
    let last = text.trim_end().len();
    let end = text[last..].find('\n').map_or(text.len(), |at| last + at);
    let value = if is_url(text.trim()) { text.trim() } else { &text[..end] };
    if value.is_empty() {
        return Err(advise(format!("{shown} is empty"), "put the value in it"));
    }
    Ok(value.to_owned())
}
