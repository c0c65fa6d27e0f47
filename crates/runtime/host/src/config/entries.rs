//! Reads the entries of a fleet's members from a folder, or from the rows of a query.
//!
//! Invariant: the answer has every entry, good or bad, or it is an error.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use postrider_adapter::MemberRows;
use postrider_core::{Error, Result};
use postrider_settings::{Problem, Problems, read_text_file};

use super::member::{Member, QUERY, check_name};

/// As many as a query may return.
const MAX_FILES: usize = 100_000;
/// Room for comments around a member's values.
const MAX_FILE_BYTES: u64 = 64 << 10;
/// The endings of files that were probably meant as members. Notepad adds `.txt`.
const WRONG_ENDINGS: [&str; 4] = [".toml.txt", ".yaml", ".yml", ".json"];

/// By name. An entry without a valid one stands under its file's name or its row's number.
pub(super) type Entries = BTreeMap<String, Result<Member, Problems>>;

/// Reads each `NAME.toml`. `had_values` says whether that member's file was not empty before.
pub(super) fn read_folder(
    folder: &Path,
    keys: &[&str],
    had_values: &dyn Fn(&str) -> bool,
) -> Result<Entries> {
    let explain = |cause: io::Error| {
        Error::transient(format!("read the members' folder {}", folder.display()))
            .with_source(cause)
    };
    let mut entries = Entries::new();
    for (count, found) in std::fs::read_dir(folder).map_err(explain)?.enumerate() {
        if count >= MAX_FILES {
            let text = format!("it has more than {MAX_FILES} files; split the fleet");
            return Err(explain(io::Error::other(text)));
        }
        let found = found.map_err(explain)?;
        let file = found.path();
        let whole = found.file_name().to_string_lossy().replace(char::is_control, "?");
        let lower = whole.to_ascii_lowercase();
        // Editors keep their copies under such names, and Kubernetes its `..data`.
        if whole.starts_with('.') {
            continue;
        }
        if let Some(stem) = lower.strip_suffix(".toml") {
            let name = &whole[..stem.len()];
            let entry = match read_file(&file) {
                Err(error) => Err(refuse(&file, &format!("can't be read: {error}"))),
                Ok(text) if text.is_empty() && had_values(name) => Err(refuse(
                    &file,
                    "is empty, as if it were being written; if that is meant, add a comment",
                )),
                Ok(text) => Member::parse_file(name, &file, &text, keys),
            };
            insert(&mut entries, name, entry, &file);
        } else if WRONG_ENDINGS.iter().any(|ending| lower.ends_with(ending)) {
            let text = "is not read; write it as TOML and name it NAME.toml, or remove it";
            entries.insert(whole, Err(refuse(&file, text)));
        }
    }
    Ok(entries)
}

fn read_file(file: &Path) -> io::Result<String> {
    // Opening a pipe would wait for ever.
    let facts = file.metadata()?;
    if !facts.is_file() || facts.len() > MAX_FILE_BYTES {
        let text = format!("it must be a regular file of at most {MAX_FILE_BYTES} bytes");
        return Err(io::Error::other(text));
    }
    read_text_file(file)
}

/// Reads the answer of the query. NULL counts as left out.
pub(super) fn read_rows(answer: &MemberRows, keys: &[&str]) -> Result<Entries> {
    let columns: Vec<_> = answer.columns.iter().map(|name| name.to_ascii_lowercase()).collect();
    for (index, column) in columns.iter().enumerate() {
        // SQLite and MySQL name a column by its expression, which may hold a password.
        if check_name("column", column).is_err() || columns[..index].contains(column) {
            let number = index + 1;
            let text =
                format!("{QUERY}: column {number} has no name of its own; add AS and a name");
            return Err(Error::permanent(text));
        }
    }
    if !columns.iter().any(|column| column == "name") {
        return Err(Error::permanent(format!(
            "{QUERY}: returns {}, but no column `name`; add AS name to one of them",
            columns.join(", ")
        )));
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
    let twice = || Err(refuse(origin, "two entries have this name; remove one of them"));
    entries.entry(name.to_owned()).and_modify(|earlier| *earlier = twice()).or_insert(entry);
}

fn refuse(file: &Path, text: &str) -> Problems {
    Problems::new(file, vec![Problem { place: None, key: String::new(), text: text.to_owned() }])
}
