//! Calls against declarations: a parser knows no procedure, so that a name, an argument or a column
//! that is not there would be noticed by a server alone. Shipped files, generated procedures, the
//! client's statements and the guide are held against what the schema declares.

use std::collections::BTreeMap;
use std::path::Path;

use crate::sql::text::{
    FILES, GUIDE, Template, find_literals, find_sql_blocks, list_templates, split_batches,
};

/// One parameter of a procedure or function.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Parameter {
    name: String,
    optional: bool,
    output: bool,
}

/// A text without comments, with one name for the objects of all feeds and `[changefeed].[x]` for
/// every way in which an object is written.
fn normalize(text: &str) -> String {
    let lines = text.lines().map(|line| line.split("--").next().unwrap_or_default());
    let text = lines.collect::<Vec<_>>().join("\n");
    let mut out = String::new();
    let mut rest =
        text.replace(" changefeed.", " [changefeed].").replace("(changefeed.", "([changefeed].");
    rest = rest.replace("{T}", "T").replace("{S_parameter}", " = 0");
    rest = rest.replace("{lock}", "drain_outbox");
    let mut rest = rest.as_str();
    while let Some(at) = rest.find("[changefeed].") {
        let after = at + "[changefeed].".len();
        out.push_str(&rest[..after]);
        rest = &rest[after..];
        let (name, tail) = match rest.strip_prefix('[') {
            Some(inner) => inner.split_once(']').unwrap_or((inner, "")),
            None => {
                let end = rest.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
                rest.split_at(end.unwrap_or(rest.len()))
            }
        };
        let kind = name.split(':').next().unwrap_or_default();
        let name = if name.contains(':') { format!("{kind}:T") } else { kind.to_owned() };
        out.push_str(&format!("[{name}]"));
        rest = tail;
    }
    out + rest
}

/// The parts of a list between commas that stand in no parentheses and no quotation marks.
fn split_list(list: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut depth = 0;
    let mut quoted = false;
    for c in list.chars() {
        match c {
            '\'' => quoted = !quoted,
            '(' if !quoted => depth += 1,
            ')' if !quoted => depth -= 1,
            ',' if !quoted && depth == 0 => {
                parts.push(String::new());
                continue;
            }
            _ => {}
        }
        if let Some(last) = parts.last_mut() {
            last.push(c);
        }
    }
    let parts = parts.into_iter().map(|part| part.trim().to_owned());
    parts.filter(|part| !part.is_empty()).collect()
}

/// What stands in the parentheses with which a text begins.
fn cut_parentheses(text: &str) -> &str {
    let mut depth = 0;
    let mut quoted = false;
    for (at, c) in text.char_indices() {
        match c {
            '\'' => quoted = !quoted,
            '(' if !quoted => depth += 1,
            ')' if !quoted => {
                depth -= 1;
                if depth == 0 {
                    return &text[1..at];
                }
            }
            _ => {}
        }
    }
    panic!("parentheses are closed: {text}");
}

fn parse_parameters(list: &str) -> Vec<Parameter> {
    let parse = |part: String| Parameter {
        name: part.split_whitespace().next().unwrap_or_default().to_owned(),
        optional: part.contains('='),
        output: part.ends_with(" output"),
    };
    split_list(list).into_iter().map(parse).collect()
}

/// All texts that declare or call: each with a name for messages.
fn collect_texts() -> Vec<(String, String)> {
    let mut texts = Vec::new();
    for (name, file) in *FILES {
        for batch in split_batches(file) {
            for made in find_literals(&batch).into_iter().filter(|made| made.starts_with("create "))
            {
                texts.push((name.to_owned(), made));
            }
            if !batch.contains("insert into [changefeed].[template]") {
                texts.push((name.to_owned(), batch));
            }
        }
    }
    for Template { name, text, .. } in list_templates() {
        texts.push((
            format!("template {name}"),
            text.replace("{outbox}", "[changefeed].[outbox:T]"),
        ));
    }
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/sql");
    for entry in std::fs::read_dir(folder).expect("the folder is there") {
        let path = entry.expect("an entry").path();
        let text = std::fs::read_to_string(&path).expect("a text");
        texts.push((path.file_name().expect("a name").to_string_lossy().into_owned(), text));
    }
    texts.extend(
        find_sql_blocks(GUIDE).into_iter().map(|(_, block)| ("the guide".to_owned(), block)),
    );
    texts.into_iter().map(|(name, text)| (name, normalize(&text))).collect()
}

/// What every procedure and function of the schema takes: once for each engine or kind of position.
fn collect_declarations() -> BTreeMap<String, Vec<Vec<Parameter>>> {
    let mut declared = BTreeMap::<String, Vec<_>>::new();
    for (_, text) in collect_texts() {
        for kind in ["procedure", "function"] {
            for rest in text.split(&format!("create {kind} [changefeed].[")).skip(1) {
                let (name, rest) = rest.split_once(']').expect("a name in brackets");
                let list = match kind {
                    "function" => cut_parentheses(&rest[rest.find('(').expect("parameters")..]),
                    _ => rest.split("\nas\n").next().unwrap_or_default(),
                };
                declared.entry(name.to_owned()).or_default().push(parse_parameters(list));
            }
        }
    }
    declared
}

/// Holds the arguments of one call against the parameters.
fn check_arguments(arguments: &[String], declared: &[Parameter]) -> Result<(), String> {
    let mut given = vec![false; declared.len()];
    for (at, argument) in arguments.iter().enumerate() {
        let named = argument.split_once('=').map(|(name, _)| name.trim());
        let place = match named.filter(|name| name.starts_with('@') && !name.contains(' ')) {
            Some(name) => declared.iter().position(|parameter| parameter.name == name),
            None => (at < declared.len()).then_some(at),
        };
        let place = place.ok_or_else(|| format!("no parameter for {argument}"))?;
        given[place] = true;
        if argument.ends_with(" output") && !declared[place].output {
            return Err(format!("{argument} is no output"));
        }
    }
    let missing = declared.iter().zip(given).find(|(it, given)| !given && !it.optional);
    missing.map_or(Ok(()), |(parameter, _)| Err(format!("{} is missing", parameter.name)))
}

#[test]
fn every_procedure_that_is_called_is_there_and_takes_what_it_is_given() {
    let declared = collect_declarations();
    let mut calls = 0;
    for (name, text) in collect_texts() {
        for rest in text.split("exec ").skip(1) {
            let rest = match rest.split_once(" = [changefeed]") {
                Some((variable, rest)) if variable.starts_with('@') && !variable.contains(' ') => {
                    format!("[changefeed]{rest}")
                }
                _ => rest.to_owned(),
            };
            let Some(rest) = rest.strip_prefix("[changefeed].[") else { continue };
            let (procedure, rest) = rest.split_once(']').expect("a name in brackets");
            let arguments = split_list(rest.split(';').next().unwrap_or_default());
            let call = format!("{name}: exec {procedure} {}", arguments.join(", "));
            let takes = declared.get(procedure).unwrap_or_else(|| panic!("{call}: not declared"));
            let verdicts: Vec<_> = takes.iter().map(|it| check_arguments(&arguments, it)).collect();
            assert!(verdicts.iter().any(Result::is_ok), "{call}: {verdicts:?}");
            calls += 1;
        }
    }
    assert!(calls > 60, "{calls} calls");
}

#[test]
fn every_function_that_is_called_is_there_and_takes_what_it_is_given() {
    let declared = collect_declarations();
    let mut calls = 0;
    for (name, text) in collect_texts() {
        for (at, _) in text.match_indices("[changefeed].[") {
            let before = text[..at].trim_end();
            let (function, rest) =
                text[at + "[changefeed].[".len()..].split_once(']').expect("a name");
            let made = ["function", "table", "into", "on", "references"];
            if made.iter().any(|word| before.ends_with(word)) || !rest.trim_start().starts_with('(')
            {
                continue;
            }
            let arguments = split_list(cut_parentheses(rest.trim_start()));
            let call = format!("{name}: {function}({})", arguments.join(", "));
            let takes = declared.get(function).unwrap_or_else(|| panic!("{call}: not declared"));
            assert!(takes.iter().all(|it| it.len() == arguments.len()), "{call}");
            calls += 1;
        }
    }
    assert!(calls > 40, "{calls} calls");
}

/// The columns of every table, by `create table`.
fn collect_tables() -> BTreeMap<String, Vec<String>> {
    let mut tables = BTreeMap::new();
    for (_, text) in collect_texts() {
        for rest in text.split("create table [changefeed].[").skip(1) {
            let (name, rest) = rest.split_once(']').expect("a name in brackets");
            let list = cut_parentheses(rest.trim_start());
            let columns = split_list(list).into_iter().filter_map(|part| {
                let column = part.split_whitespace().next()?.trim_matches(['[', ']']).to_owned();
                (!["primary", "unique", "check", "{K_definitions}"].contains(&&*column))
                    .then_some(column)
            });
            tables.insert(name.to_owned(), columns.collect());
        }
    }
    // `alter table` adds these.
    let feed: &mut Vec<String> = tables.get_mut("feed").expect("the list of feeds");
    feed.extend(["both_modes", "positions"].map(str::to_owned));
    tables
}

/// `insert into t (…)` names columns that are there; each that has to be given one is given.
#[test]
fn every_insert_names_columns_that_are_there() {
    let tables = collect_tables();
    let mut inserts = 0;
    for (name, text) in collect_texts() {
        for rest in text.split("insert into [changefeed].[").skip(1) {
            let (table, rest) = rest.split_once(']').expect("a name in brackets");
            let columns = split_list(cut_parentheses(rest.trim_start()));
            let known = tables.get(table).unwrap_or_else(|| panic!("{name}: no table {table}"));
            // A feed's own columns are followed by those of its key.
            let foreign = table.ends_with(":T");
            for column in columns.iter().map(|column| column.trim_matches(['[', ']'])) {
                let there = known.iter().any(|known| known == column);
                assert!(there || foreign, "{name}: {table} has no column {column}");
            }
            inserts += 1;
        }
    }
    assert!(inserts > 20, "{inserts} inserts");
}

/// Aliases of tables lead to columns: `from [changefeed].[t] as x` and `x.column`.
#[test]
fn every_column_that_is_named_by_an_alias_is_there() {
    let tables = collect_tables();
    let mut named = 0;
    for (name, text) in collect_texts() {
        let mut aliases: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (at, _) in text.match_indices("[changefeed].[") {
            let (table, rest) =
                text[at + "[changefeed].[".len()..].split_once(']').expect("a name");
            let Some(rest) = rest.strip_prefix(" as ") else { continue };
            let end = rest.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(rest.len());
            aliases.entry(&rest[..end]).or_default().push(table);
        }
        for (alias, of) in aliases {
            let known: Vec<&String> =
                of.iter().filter_map(|table| tables.get(*table)).flatten().collect();
            let derived = text.contains(&format!(") as {alias}"))
                || text.contains(&format!("@page as {alias}"));
            if of.iter().any(|table| table.ends_with(":T")) || derived {
                continue;
            }
            for (at, _) in text.match_indices(&format!("{alias}.")) {
                let word = |c: char| c.is_ascii_alphanumeric() || ['_', '[', '@', '.'].contains(&c);
                if text[..at].ends_with(word) {
                    continue;
                }
                let rest = &text[at + alias.len() + 1..];
                let end = rest.find(|c: char| !(c.is_ascii_alphanumeric() || "_[]".contains(c)));
                let column = rest[..end.unwrap_or(rest.len())].trim_matches(['[', ']']);
                let there = known.iter().any(|known| *known == column);
                assert!(there, "{name}: {of:?} as {alias} has no column {column}");
                named += 1;
            }
        }
    }
    assert!(named > 60, "{named} columns");
}
