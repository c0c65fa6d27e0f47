//! Reads the descriptions of a fleet's members: the files of a folder, or the rows of a query.
//!
//! Invariant: a read returns every file or row, valid or not, or it fails as a whole.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use postrider_adapter::MemberRows;
use postrider_core::{Error, Result};
use postrider_settings::{Problems, advise, read_text_file};

use super::file::{describe_unreadable, refuse_file};
use super::member::{Member, QUERY, check_name};

/// The limit on files in the folder. It equals the limit on rows of a query.
const MAX_FILES: usize = 100_000;
/// The size limit of a member's file. It leaves room for comments around the values.
const MAX_FILE_BYTES: u64 = 64 << 10;
/// The endings of files that were probably meant as members. Notepad adds `.txt`.
const WRONG_ENDINGS: [&str; 4] = [".toml.txt", ".yaml", ".yml", ".json"];

/// Each member, or the problems of its file or row, by the member's name. Without a valid name, the
/// file's name or the row's number is used.
pub(super) type Entries = BTreeMap<String, Result<Member, Problems>>;

/// Reads each `NAME.toml` in `folder`. `had_values` says whether a member's file had values at the
/// last read. If such a file is empty, it is refused as half written.
pub(super) fn read_folder(
    folder: &Path,
    keys: &[&str],
    had_values: &dyn Fn(&str) -> bool,
) -> Result<Entries> {
    let what = format!("read the members' folder {}", folder.display());
    let explain = |cause: io::Error| Error::transient(what.clone()).with_source(cause);
    let mut entries = Entries::new();
    for (count, found) in std::fs::read_dir(folder).map_err(explain)?.enumerate() {
        if count >= MAX_FILES {
            let text = format!("{what}: it has more than {MAX_FILES} files");
            return Err(Error::transient(text).with_remedy("split the fleet"));
        }
        let found = found.map_err(explain)?;
        let file = found.path();
        let whole = found.file_name().to_string_lossy().replace(char::is_control, "?");
        let lower = whole.to_ascii_lowercase();
        // Skip hidden names: editors use them for temporary copies, and Kubernetes for `..data`.
        if whole.starts_with('.') {
            continue;
        }
        if let Some(stem) = lower.strip_suffix(".toml") {
            let name = &whole[..stem.len()];
            let entry = match read_file(&file) {
                Err(error) => Err(refuse_file(&file, describe_unreadable(&error))),
                Ok(text) if text.is_empty() && had_values(name) => Err(refuse_file(
                    &file,
                    advise(
                        "is empty, as if it were being written",
                        "if that is meant, add a comment",
                    ),
                )),
                Ok(text) => Member::parse_file(name, &file, &text, keys),
            };
            insert(&mut entries, name, entry, &file);
        } else if WRONG_ENDINGS.iter().any(|ending| lower.ends_with(ending)) {
            let text =
                advise("is not read", "write it as TOML and name it NAME.toml, or remove it");
            entries.insert(whole, Err(refuse_file(&file, text)));
        }
    }
    Ok(entries)
}

fn read_file(file: &Path) -> io::Result<String> {
    // Opening a pipe would wait for ever.
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        let text = format!("it must be a regular file of at most {MAX_FILE_BYTES} bytes");
        return Err(io::Error::other(text));
    }
    read_text_file(file)
}

/// Reads one member from each row of the fleet's query. A NULL counts as a value that is not set.
pub(super) fn read_rows(answer: &MemberRows, keys: &[&str]) -> Result<Entries> {
    let columns: Vec<_> = answer.columns.iter().map(|name| name.to_ascii_lowercase()).collect();
    for (index, column) in columns.iter().enumerate() {
        // The error shows only the column's number: SQLite and MySQL name a column by its
        // expression, which may hold a password.
        if check_name("column", column).is_err() || columns[..index].contains(column) {
            let number = index + 1;
            let text = format!("{QUERY}: column {number} has no name of its own");
            return Err(Error::permanent(text).with_remedy("add AS and a name"));
        }
    }
    if !columns.iter().any(|column| column == "name") {
        let text = format!("{QUERY}: returns {}, but no column `name`", columns.join(", "));
        return Err(Error::permanent(text).with_remedy("add AS name to one of them"));
    }
    let mut entries = Entries::new();
    for (number, row) in (1..).zip(&answer.rows) {
        let cells = columns.iter().zip(row);
        let cells = cells.filter_map(|(column, text)| Some((column.as_str(), text.as_deref()?)));
        let (names, cells): (Vec<_>, Vec<_>) = cells.partition(|(column, _)| *column == "name");
        let name = names.first().map_or("", |(_, name)| name.trim());
        let shown =
            if check_name("member", name).is_ok() { name } else { &format!("row {number}") };
        insert(&mut entries, shown, Member::parse_row(name, &cells, keys), Path::new(QUERY));
    }
    Ok(entries)
}

fn insert(entries: &mut Entries, name: &str, entry: Result<Member, Problems>, origin: &Path) {
    let twice =
        || Err(refuse_file(origin, advise("two entries have this name", "remove one of them")));
    entries.entry(name.to_owned()).and_modify(|earlier| *earlier = twice()).or_insert(entry);
}
