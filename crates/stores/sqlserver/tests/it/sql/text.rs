//! The T-SQL of `schema/` as text: its batches, its templates, and what they become for a feed.
//! What `make_feed` does on a server is done here by the same templates, taken from the same file.

use std::path::Path;
use std::sync::LazyLock;

use sha2::{Digest, Sha256};

/// The name and the joined files of each folder that a new installation runs, in order.
pub(crate) static FILES: LazyLock<[(&str, &str); 2]> = LazyLock::new(|| {
    ["schema/feeds", "schema/outbox"].map(|folder| (folder, &*read_folder(folder).leak()))
});

pub(crate) const CHECK_NAMES: &str = include_str!("../../../schema/check_names.sql");

/// Joins the files of one of the crate's folders, in the order of their names.
pub(crate) fn read_folder(folder: &str) -> String {
    let entries = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder).read_dir().expect(folder);
    let mut paths = Vec::from_iter(entries.map(|entry| entry.expect("an entry").path()));
    paths.sort();
    paths.iter().map(|path| std::fs::read_to_string(path).expect("a text")).collect()
}

/// The guide's pages that have SQL, in the order in which their blocks run. Blocks marked `tsql`
/// need a relay's own schema, and are not run.
pub(crate) const GUIDE: &str = concat!(
    include_str!("../../../../../../docs/stores/sqlserver-tables.md"),
    include_str!("../../../../../../samples/sqlserver-feeds/README.md"),
    include_str!("../../../README.md"),
    include_str!("../../../../../../docs/stores/sqlserver.md"),
);

/// The batches of a file: what stands between lines that are `go` alone.
pub(crate) fn split_batches(file: &str) -> Vec<String> {
    let mut batches = vec![String::new()];
    for line in file.lines() {
        if line.trim().eq_ignore_ascii_case("go") {
            batches.push(String::new());
        } else if let Some(last) = batches.last_mut() {
            last.push_str(line);
            last.push('\n');
        }
    }
    batches.retain(|batch| !batch.trim().is_empty());
    batches
}

/// The values of all `N'…'` in a text, in order; what stands in comments is no literal.
pub(crate) fn find_literals(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut rest = text;
    loop {
        let quote = rest.find('\'');
        let comment = rest.find("--");
        match (quote, comment) {
            (None, _) => return found,
            (Some(quote), Some(comment)) if comment < quote => {
                let end = rest[comment..].find('\n').map_or(rest.len(), |end| comment + end);
                rest = &rest[end..];
            }
            (Some(quote), _) => {
                let national = rest[..quote].ends_with('N');
                let (value, after) = split_literal(&rest[quote + 1..]);
                if national {
                    found.push(value);
                }
                rest = after;
            }
        }
    }
}

/// A literal's value behind its opening quotation mark, and what follows it.
fn split_literal(text: &str) -> (String, &str) {
    let mut value = String::new();
    let mut rest = text;
    loop {
        let end = rest.find('\'').expect("a literal is closed");
        value.push_str(&rest[..end]);
        rest = &rest[end + 1..];
        let Some(more) = rest.strip_prefix('\'') else { return (value, rest) };
        value.push('\'');
        rest = more;
    }
}

/// The blocks of SQL of a page, each with what stands behind `sql` in its first line.
pub(crate) fn find_sql_blocks(page: &str) -> Vec<(String, String)> {
    let found = page.split("\n```sql").skip(1).filter_map(|rest| {
        let (tag, rest) = rest.split_once('\n')?;
        let text = rest.split("\n```").next()?;
        Some((tag.trim().to_owned(), text.to_owned()))
    });
    found.collect()
}

/// One row of `[changefeed].[template]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Template {
    pub(crate) name: String,
    pub(crate) kind: String,
    pub(crate) outbox: bool,
    pub(crate) serialized: bool,
    /// `ulid`, `integer` or `any`.
    pub(crate) positions: String,
    pub(crate) text: String,
}

/// All templates, in the order in which they are made.
pub(crate) fn list_templates() -> Vec<Template> {
    let mut found = Vec::new();
    for batch in split_batches(FILES[0].1) {
        for row in batch.split("insert into [changefeed].[template] (").skip(1) {
            let columns = "name, position, kind, outbox, serialized, positions, text)\nvalues (N'";
            let rest = row.strip_prefix(columns).expect("rows are written alike");
            let (name, rest) = split_literal(rest);
            let numbers = rest.split_once("N'").expect("a kind follows").0;
            let position: u32 = numbers.trim_matches([',', ' ']).parse().expect("a position");
            let (kind, rest) = split_literal(rest.split_once("N'").expect("a kind").1);
            let (flags, rest) = rest.split_once("N'").expect("the positions follow");
            let mut flags = flags.split(',').map(str::trim).filter(|flag| !flag.is_empty());
            let outbox = flags.next() == Some("1");
            let serialized = flags.next() == Some("1");
            let (positions, rest) = split_literal(rest);
            let (text, _) = split_literal(rest.split_once("N'").expect("a text follows").1);
            found.push((position, Template { name, kind, outbox, serialized, positions, text }));
        }
    }
    assert!(found.is_sorted_by_key(|(position, _)| *position), "they stand in their order");
    found.into_iter().map(|(_, template)| template).collect()
}

/// The template of a name; that for ULIDs where there are two.
pub(crate) fn find_template(name: &str) -> Template {
    list_templates().into_iter().find(|template| template.name == name).expect("a template's name")
}

/// What `make_feed` fills in, in its order.
pub(crate) const PLACEHOLDERS: [&str; 16] = [
    "T",
    "T_text",
    "outbox",
    "S",
    "S_default",
    "S_parameter",
    "feed_id",
    "max_ahead_ms",
    "K_definitions",
    "K",
    "O",
    "K_equal",
    "P",
    "P_type",
    "integers",
    "lock",
];

/// How a feed is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Outbox,
    Serialised,
    Both,
}

/// A feed that is to be set up.
#[derive(Debug, Clone)]
pub(crate) struct Feed {
    pub(crate) schema: String,
    pub(crate) table: String,
    pub(crate) shard_key_type: &'static str,
    pub(crate) mode: Mode,
    /// `ulid` or `integer`.
    pub(crate) positions: &'static str,
    /// Name and type of each key column, in the key's order.
    pub(crate) key: Vec<(String, String)>,
}

/// A name in brackets, as `quotename` gives it.
pub(crate) fn quote_name(name: &str) -> String {
    format!("[{}]", name.replace(']', "]]"))
}

impl Feed {
    /// The T of its objects' names, as `find_table` makes it.
    pub(crate) fn name(&self) -> String {
        let full = format!("{}.{}", self.schema, self.table);
        let units: Vec<u16> = full.encode_utf16().collect();
        if units.len() <= 100 {
            return full;
        }
        let bytes: Vec<u8> = units.iter().flat_map(|unit| unit.to_le_bytes()).collect();
        let hash = Sha256::digest(&bytes);
        let number = hash[..8].iter().fold(0u64, |sum, byte| sum << 8 | u64::from(*byte));
        let front = String::from_utf16_lossy(&units[..80]);
        format!("{front}~{:019}", number & i64::MAX.unsigned_abs())
    }

    /// A template filled in.
    pub(crate) fn render(&self, template: &Template) -> String {
        let name = self.name();
        let uuid = self.shard_key_type == "uniqueidentifier";
        let columns = |prefix: &str| {
            let names = self.key.iter().map(|(name, _)| format!("{prefix}{}", quote_name(name)));
            names.collect::<Vec<_>>().join(", ")
        };
        let definitions =
            self.key.iter().map(|(name, of)| format!("{} {of} not null", quote_name(name)));
        let outbox = match name.as_str() {
            "outbox" => "[changefeed].[outbox]".to_owned(),
            _ => format!("[changefeed].{}", quote_name(&format!("outbox:{name}"))),
        };
        let equal = self.key.iter().map(|(name, _)| format!("o.{0} = b.{0}", quote_name(name)));
        let (column, column_type, integers) = match self.positions {
            "ulid" => ("ulid", "binary(16)", "0"),
            _ => ("sequence_number", "bigint", "1"),
        };
        let values = [
            name.replace(']', "]]"),
            name.replace('\'', "''"),
            outbox,
            self.shard_key_type.to_owned(),
            if uuid { String::new() } else { " default (0)".to_owned() },
            if uuid { String::new() } else { " = 0".to_owned() },
            "7".to_owned(),
            "60000".to_owned(),
            definitions.collect::<Vec<_>>().join(", "),
            columns(""),
            columns("o."),
            equal.collect::<Vec<_>>().join(" and "),
            column.to_owned(),
            column_type.to_owned(),
            integers.to_owned(),
            if self.mode == Mode::Both { "drain_outbox" } else { "lock_shard" }.to_owned(),
        ];
        let mut text = template.text.clone();
        for (placeholder, value) in PLACEHOLDERS.iter().zip(values) {
            text = text.replace(&format!("{{{placeholder}}}"), &value.replace('{', "{~}"));
        }
        text.replace("{~}", "{")
    }

    /// Every text that `make_feed` would run for it.
    pub(crate) fn render_templates(&self) -> Vec<(String, String)> {
        let mine = |template: &Template| match self.mode {
            Mode::Outbox => template.outbox,
            Mode::Serialised => template.serialized,
            Mode::Both => true,
        };
        let fits = |template: &Template| ["any", self.positions].contains(&&*template.positions);
        let chosen = list_templates().into_iter().filter(mine).filter(fits);
        chosen.map(|template| (template.name.clone(), self.render(&template))).collect()
    }
}

#[test]
fn literals_are_read_and_comments_are_not() {
    let text = "-- it's N'no'\nexec N'a''b' + 'c', N''; -- don't\nset @x = N'd';";
    assert_eq!(find_literals(text), ["a'b", "", "d"]);
    assert_eq!(split_batches("a\ngo\n\nGO\nb\n"), ["a\n", "b\n"]);
}

/// The renderer of these tests and `make_feed` fill in the same placeholders in the same order, and
/// no template has another one.
#[test]
fn templates_have_the_placeholders_that_make_feed_fills_in() {
    let makes = split_batches(FILES[0].1);
    let make = makes
        .iter()
        .find(|batch| batch.contains("create procedure [changefeed].[make_feed]"))
        .expect("make_feed is there");
    let filled: Vec<&str> = make
        .split("[filled](@text, N'")
        .skip(1)
        .map(|rest| rest.split('\'').next().unwrap_or_default())
        .collect();
    assert_eq!(filled, PLACEHOLDERS);
    for template in list_templates() {
        for rest in template.text.split('{').skip(1) {
            let name = rest.split('}').next().unwrap_or_default();
            assert!(PLACEHOLDERS.contains(&name), "{{{name}}} in {}", template.name);
        }
    }
    assert_eq!(list_templates().len(), 21);
}

#[test]
fn a_value_that_looks_like_a_placeholder_stays_as_it_is() {
    let feed = Feed {
        schema: "a{K}".into(),
        table: "{~}{T}".into(),
        shard_key_type: "int",
        mode: Mode::Outbox,
        positions: "ulid",
        key: vec![("{S}".into(), "int".into())],
    };
    let text = feed.render(&find_template("fill_read"));
    assert!(text.contains("[changefeed].[feed:a{K}.{~}{T}]"), "{text}");
    assert!(text.contains("insert into #read (ulid, [{S}])"), "{text}");
}
