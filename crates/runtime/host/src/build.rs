//! The version and the commit of this build.

use std::sync::OnceLock;

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Records the commit that the program was built from. Only the binary knows it.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// Returns the commit, or an empty text if it is not known.
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or_default()
}

/// Returns the version, followed by the commit in parentheses if that is known.
pub fn describe_version() -> String {
    let version = env!("CARGO_PKG_VERSION");
    if commit().is_empty() { version.to_owned() } else { format!("{version} ({})", commit()) }
}
