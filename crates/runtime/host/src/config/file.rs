//! Gets the text of a configuration: from a file, from standard input or from variables.

use std::io::Read;
use std::path::Path;
use std::sync::OnceLock;

use postrider_core::{Error, Notice};
use postrider_settings::{ENVIRONMENT, Problem, Problems, advise, decode_text};

use super::environment;
use super::parse::Requirement;

/// The size limit of a configuration: far above any real file, and small enough to hold in memory.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// The name that stands in place of a file for standard input.
pub(super) const STANDARD_INPUT: &str = "-";

/// Reads the file's text.
///
/// # Errors
/// When the file is missing, unreadable, too large or not Unicode.
pub fn read_text(file: &Path, requirement: Requirement) -> Result<String, Problems> {
    if file == Path::new(ENVIRONMENT) {
        return environment::format_toml(&environment::list_variables());
    }
    let bytes = read(file).map_err(|error| explain_unreadable(file, requirement, &error))?;
    // Only a file whose lines end in a bare `\r` is converted. TOML accepts `\r\n`.
    let normalize =
        |text: String| if text.contains('\n') { text } else { text.replace('\r', "\n") };
    decode_text(&bytes).map(normalize).map_err(|place| {
        let text = advise("invalid UTF-8 at this position", "save the file as UTF-8");
        Problems::new(file, vec![Problem { place: Some(place), key: String::new(), text }])
    })
}

fn read(file: &Path) -> std::io::Result<Vec<u8>> {
    /// Standard input can be read only once, so its bytes are kept for a reload.
    static INPUT: OnceLock<Vec<u8>> = OnceLock::new();
    if file != Path::new(STANDARD_INPUT) {
        return read_bounded(std::fs::File::open(file)?);
    }
    let bytes = INPUT.get().cloned().map_or_else(|| read_bounded(std::io::stdin()), Ok)?;
    Ok(INPUT.get_or_init(|| bytes).clone())
}

/// Reads the whole file, or refuses one that is too large, such as a database.
fn read_bounded(file: impl Read) -> std::io::Result<Vec<u8>> {
    let mut text = Vec::new();
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut text)?;
    if text.len() as u64 > MAX_FILE_BYTES {
        let text = format!("the file is larger than the limit of {MAX_FILE_BYTES} bytes");
        let error = Error::permanent(text).with_remedy("choose another file with --config");
        return Err(std::io::Error::new(std::io::ErrorKind::FileTooLarge, error));
    }
    Ok(text)
}

fn explain_unreadable(file: &Path, requirement: Requirement, error: &std::io::Error) -> Problems {
    if error.kind() != std::io::ErrorKind::NotFound {
        return refuse_file(file, describe_unreadable(error));
    }
    let others = if requirement.is_source_enough() {
        "choose another file with --config, or give a SQLite database with --source"
    } else {
        "or choose another file with --config"
    };
    let remedy = format!("create it with postrider config new DATABASE DESTINATION, {others}");
    refuse_file(file, advise("there is no such file", remedy))
}

/// Says why a file can't be read, with the remedy if the error has one.
pub(super) fn describe_unreadable(error: &std::io::Error) -> Notice {
    let own = error.get_ref().and_then(|cause| cause.downcast_ref::<Error>());
    own.map_or_else(|| error.to_string().into(), Error::to_notice).prefixed("can't be read: ")
}

/// Returns a problem that concerns the whole file, and so has no line and no key.
pub(super) fn refuse_file(file: &Path, text: Notice) -> Problems {
    Problems::new(file, vec![Problem::of_file(text)])
}
