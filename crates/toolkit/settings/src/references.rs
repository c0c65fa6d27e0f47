//! Looks up `env:NAME`, `file:PATH` and `${NAME}`, which keep values out of the file.
//!
//! Invariant: an error never contains a value that was looked up.

use std::cell::RefCell;
use std::path::Path;

use postrider_core::{Notice, Secret};

use crate::advise;
use crate::value_file::{is_url, read_value_file};
use crate::variables::{fill_in, has_variable};

/// Whether the references `env:NAME`, `file:PATH` and `${NAME}` are replaced with their values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookup {
    /// References are looked up, and a missing variable or file is a problem.
    Resolve,
    /// References are not looked up, because the caller does not need their values.
    Leave,
}

/// Returns whether a text of the file takes some of its value from a variable or another file.
pub fn has_reference(text: &str) -> bool {
    text.starts_with("env:") || text.starts_with("file:") || has_variable(text)
}

/// Replaces the references (`env:`, `file:` and `${NAME}`) in a text of the setting `key` with
/// their values. `folder` is where relative `file:` paths begin. With `Lookup::Leave`, returns
/// `None` for a text that has a reference.
///
/// # Errors
/// A message that says what is missing and what to do.
pub fn resolve(
    key: &str,
    text: &str,
    folder: &Path,
    lookup: Lookup,
) -> Result<Option<Secret>, Notice> {
    match text.split_once(':') {
        // With `=` or NUL in the name, `std::env::var` would report the variable as "not set".
        Some(("env", name)) if name.is_empty() || name.contains(['=', '\0']) => {
            Err(advise("\"env:\" is not followed by a variable name", "write \"env:NAME\""))
        }
        Some(("file", "")) => {
            Err(advise("\"file:\" is not followed by a path", "write \"file:PATH\""))
        }
        _ if has_misplaced_reference(text, folder) => Err(advise(
            "env: and file: stand only for a whole value",
            "inside a text, write ${NAME}",
        )),
        _ if lookup == Lookup::Leave && has_reference(text) => Ok(None),
        Some(("env", name)) => Ok(Some(Secret::new(read_variable(name)?))),
        Some(("file", path)) => {
            let file = folder.join(fill_in("", path, &read_variable)?);
            let secret = Secret::new(read_value_file(&file)?).with_file(&file);
            let Ok(verbatim) = std::fs::read_to_string(&file) else { return Ok(Some(secret)) };
            Ok(Some(secret.with_verbatim(verbatim.trim_end_matches(['\n', '\r']))))
        }
        _ => Ok(Some(Secret::new(fill_in(key, text, &read_variable)?).with_verbatim(text))),
    }
}

/// Returns the values that a text takes from variables and files.
pub(crate) fn list_looked_up(text: &str, folder: &Path) -> Vec<Secret> {
    if text.starts_with("env:") || text.starts_with("file:") {
        return Vec::from_iter(resolve("", text, folder, Lookup::Resolve).ok().flatten());
    }
    let found = RefCell::new(Vec::new());
    let read = |name: &str| read_variable(name).inspect(|it| found.borrow_mut().push(it.into()));
    // The setting's own lookup reports the error.
    let _ = fill_in("", text, &read);
    found.into_inner()
}

/// Returns whether `env:` or `file:` stands in place of a password or token inside a longer text,
/// as in `Bearer env:TOKEN`. It is not looked up there, and would be sent as it is.
///
/// In any other place, as in `app:env:PROD`, it is ordinary text. A real password may also begin
/// with `env:` or `file:`, so this returns `true` only if the named variable or file exists.
fn has_misplaced_reference(text: &str, folder: &Path) -> bool {
    let lower = text.to_ascii_lowercase();
    lower.match_indices("env:").chain(lower.match_indices("file:")).any(|(at, prefix)| {
        let (before, after) = lower.split_at(at);
        let is_in_login = is_url(before) && before.matches('/').count() == 2 && after.contains('@');
        let is_credential = ["bearer ", "basic ", "token "].contains(&before)
            || ["password=", "pwd="].iter().any(|name| before.ends_with(name))
            || (is_in_login && before.ends_with(':'));
        let name = text[at + prefix.len()..].split(['@', ';', '&', ' ']).next().unwrap_or_default();
        let exists = || match prefix {
            "env:" => std::env::vars_os().any(|(known, _)| known == name),
            _ => folder.join(name).is_file(),
        };
        is_credential && exists()
    })
}

fn read_variable(name: &str) -> Result<String, Notice> {
    let (problem, remedy) = match std::env::var(name) {
        Ok(value) if value.is_empty() => ("is empty", "give it a value"),
        Ok(value) => return Ok(value),
        Err(std::env::VarError::NotPresent) => {
            ("is not set", "set it, or write the value directly in the configuration")
        }
        Err(std::env::VarError::NotUnicode(_)) => ("is not valid UTF-8", "correct its value"),
    };
    Err(advise(format!("environment variable {name} {problem}"), remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(text: &str, folder: &Path, lookup: Lookup) -> Result<Option<Secret>, Notice> {
        super::resolve("url", text, folder, lookup)
    }

    #[test]
    fn a_file_gives_its_text_without_what_an_editor_adds() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        for (saved, value) in [
            ("hunter2\r\n", "hunter2"),
            ("\u{feff}${A}\n  \n\n", "${A}"),
            (" hunter2 \r\n", " hunter2 "),
            ("nats://a \r\n", "nats://a"),
            ("a\r\nb\r", "a\nb"),
        ] {
            std::fs::write(folder.path().join("secret"), saved).expect("written");
            let found = resolve("file:secret", folder.path(), Lookup::Resolve);
            assert_eq!(found, Ok(Some(Secret::new(value))), "{saved:?}");
        }
    }

    #[test]
    fn a_reference_in_place_of_a_credential_is_never_sent_as_it_stands() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        std::fs::write(folder.path().join("a"), "hunter2").expect("written");
        for text in ["Bearer env:PATH", "postgres://u:env:PATH@h/d", "Server=h;Password=file:a"] {
            assert!(resolve(text, folder.path(), Lookup::Leave).is_err(), "{text}");
        }
        for text in ["Bearer env:9x", "postgres://u:env:9x@h/d", "host=h password=file:9x"] {
            assert_eq!(resolve(text, folder.path(), Lookup::Leave), Ok(Some(text.into())));
        }
        for text in ["app:env:PROD", "redis://env:pw@h", "https://h/a:env:b@c"] {
            assert_eq!(resolve(text, Path::new(""), Lookup::Leave), Ok(Some(text.into())));
        }
    }

    #[test]
    fn what_is_missing_is_named_and_what_is_found_is_not() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let missing = resolve("env:POSTRIDER_NO_SUCH_VARIABLE", folder.path(), Lookup::Resolve);
        assert!(missing.is_err_and(|text| text.contains("POSTRIDER_NO_SUCH_VARIABLE is not set")));
        assert!(resolve("file:absent", folder.path(), Lookup::Resolve).is_err());
        assert!(resolve("file:.", folder.path(), Lookup::Resolve).is_err());
        assert!(resolve("env:", folder.path(), Lookup::Resolve).is_err());
        assert_eq!(resolve("env:X", folder.path(), Lookup::Leave), Ok(None));
        assert_eq!(
            resolve("plain", folder.path(), Lookup::Resolve),
            Ok(Some(Secret::new("plain")))
        );
    }
}
