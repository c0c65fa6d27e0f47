//! Lists of texts, lists of tables, unknown keys and located errors, read from TOML.
//!
//! Invariant: no test reads the environment or a file.

#![cfg(feature = "toml")]

use std::path::Path;
use std::time::Duration;

use postrider_core::Error;
use postrider_settings::{
    Lookup, Place, Reader, Section, Setting, Settings, Shape, TableKeys, Value, from_toml,
};

/// A file.
#[derive(Debug, Settings)]
struct Sample {
    /// Its entries.
    entry: Entries,
}

#[derive(Debug)]
struct Entries(Vec<Entry>);

impl Setting for Entries {
    const SHAPE: Shape = Shape::Tables(TableKeys(Entry::keys));

    fn from_value(value: Value) -> Self {
        Self(Section::list_nested(value).iter().map(Entry::read).collect())
    }
}

/// An entry.
#[derive(Debug, Settings)]
struct Entry {
    /// A text.
    #[setting(required)]
    name: String,
    /// A list.
    #[setting(shape = Texts)]
    columns: Vec<String>,
}

#[test]
fn entries_keep_their_order_and_texts_keep_their_commas() {
    let text = "[[entry]]\nname = 'b'\ncolumns = ['x, y', 'z']\n[[entry]]\nname = 'a'";
    let Entries(entries) = from_toml::<Sample>(text).expect("valid").entry;
    let read: Vec<_> = entries.iter().map(|one| (one.name.as_str(), one.columns.len())).collect();
    assert_eq!(read, [("b", 2), ("a", 0)]);
    assert!(from_toml::<Sample>("").expect("valid").entry.0.is_empty());
}

#[test]
fn a_problem_in_an_entry_has_its_number_and_its_place() {
    for (text, problem) in [
        ("[entry]\nname = 'a'", "settings.entry: found a table; write each as [[settings.entry]]"),
        ("entry = ['a']", "1:9: settings.entry: found a string"),
        ("[[entry]]\nname = 'a'\n[[entry]]", "3:1: settings.entry[1].name: is missing"),
        (
            "[[entry]]\nname = 'a'\ncolumns = 'x,y'",
            "3:11: settings.entry[0].columns: found a string",
        ),
        ("[[entry]]\nname = 'a'\ncolumns = [1]", "columns: contains a whole number"),
        ("[[entry]]\nname = 'a'\ncolumns = ['']", "columns: contains an empty string"),
    ] {
        let problems = from_toml::<Sample>(text).expect_err(text).to_string();
        assert!(problems.contains(problem), "{problem}: {problems}");
    }
}

/// Lists whose descriptions say nothing of commas.
#[derive(Debug, Settings)]
struct Lists {
    /// One.
    #[setting(comma_separated)]
    hosts: Vec<String>,
    /// Another.
    #[setting(shape = Texts, comma_separated)]
    topics: Vec<String>,
}

#[test]
fn the_attribute_alone_makes_a_text_with_commas_a_list() {
    for value in ["'a, b'", "['a', 'b']"] {
        let read: Lists = from_toml(&format!("hosts = {value}\ntopics = {value}")).expect(value);
        assert_eq!([read.hosts, read.topics], [["a", "b"]; 2]);
    }
}

/// Keys that are easy to confuse.
#[derive(Debug, Settings)]
#[non_exhaustive]
pub struct Alike {
    /// A time.
    pub timeout: Option<Duration>,
    /// Another time.
    pub rotate_age: Option<Duration>,
    /// A size.
    #[setting(shape = Size)]
    pub rotate_size: Option<u64>,
    /// A switch.
    pub allow_plain: bool,
}

#[test]
fn an_unknown_key_is_refused_at_its_place_with_the_key_that_was_meant() {
    for (given, remedy) in [
        ("timeout_ms", r#"did you mean "timeout"?"#),
        ("rotate_seconds", r#"did you mean "rotate_age"?"#),
        ("rotate_bytes", r#"did you mean "rotate_size"?"#),
        ("allow_http", r#"did you mean "allow_plain"?"#),
        ("rotate_whenever", r#"did you mean "rotate_age" or "rotate_size"?"#),
        ("colour", "the valid keys are timeout, rotate_age, rotate_size, allow_plain"),
    ] {
        let problems = from_toml::<Alike>(&format!("\n  {given} = 1")).expect_err(given);
        let [problem] = problems.list() else { panic!("{problems}") };
        assert_eq!(problem.place, Some(Place { line: 2, column: 3 }));
        assert_eq!((problem.text.problem(), problem.text.remedy()), ("unknown key", Some(remedy)));
    }
}

fn read<T: Settings>(name: &str, text: &str) -> Section {
    let mut reader = Reader::new(text, Path::new("a.toml"), Lookup::Leave);
    let table = reader.parse().expect("TOML");
    reader.read_section(name, Place::START, &table, T::keys())
}

#[test]
fn an_error_is_located_by_its_key_and_never_by_its_words() {
    let section = read::<Alike>("source", "\ntimeout = '1s'");
    let nested = [1, 10].map(|at| read::<Entry>(&format!("source.table[{at}]"), "\n\nname = 'a'"));
    for (error, key, line, text) in [
        (Error::for_setting("timeout", "is odd"), "source.timeout", 2, "is odd"),
        (Error::permanent("timeout: is odd"), "source", 1, "timeout: is odd"),
        (Error::for_setting("table[10].name", "is odd"), "source.table[10].name", 3, "is odd"),
        (Error::permanent("table[1].name: is odd"), "source", 1, "table[1].name: is odd"),
    ] {
        let problem = section.locate_among(&nested, &error.with_remedy("change it"));
        assert_eq!((&*problem.key, problem.place.map(|place| place.line)), (key, Some(line)));
        assert_eq!((problem.text.problem(), problem.text.remedy()), (text, Some("change it")));
    }
}
