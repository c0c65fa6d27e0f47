//! Names in the T-SQL: ours are qualified, and a user's never leave their quotes.
//!
//! Invariant: whatever a table is called, its generated code has the same tokens.

use postrider_store_sqlserver::Outbox;
use sha2::{Digest, Sha256};

use crate::sql::parser::{assert_all_parse, feed};
use crate::sql::rights::read_statements;
use crate::sql::text::{FILES, Feed, Mode, find_literals, split_batches};

/// Returns the code without comments, with `Q` for each quoted name and `L` for each literal.
pub(super) fn strip_quoted(text: &str) -> String {
    let mut code = String::new();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        let (end, mark) = match c {
            '[' => (']', 'Q'),
            '\'' => ('\'', 'L'),
            '-' if chars.peek() == Some(&'-') => ('\n', ' '),
            _ => {
                code.push(c);
                continue;
            }
        };
        while chars.any(|c| c == end) && end != '\n' && chars.next_if_eq(&end).is_some() {}
        code.push(mark);
    }
    code
}

fn render(schema: &str, table: &str, column: &str) -> Vec<String> {
    let feed = Feed { mode: Mode::Both, ..feed(schema, table, &[(column, "int")]) };
    let texts = [feed.render_templates(), Feed { positions: "integer", ..feed }.render_templates()]
        .concat();
    texts.into_iter().map(|(_, text)| text).collect()
}

#[test]
fn hostile_names_change_no_token() {
    let pieces = [
        "$body$",
        "{",
        "}",
        "{T}",
        "{K}",
        "{~}",
        "'",
        "\"",
        "]",
        "[",
        "\n",
        "\r",
        "--",
        "/*",
        "\\",
        ";drop table t;",
        "\u{301}",
        "\u{2bc}",
        "%",
    ];
    let expected = strip_quoted(&render("a", "b", "c").concat());
    let mut sample = Vec::new();
    for round in 0..60u8 {
        let random = Sha256::digest([round]);
        let pick = |byte: &u8| pieces[usize::from(*byte) % pieces.len()];
        let names: Vec<String> = random.chunks(8).map(|it| it.iter().map(pick).collect()).collect();
        let texts = render(&names[0], &names[1], &names[2]);
        assert!(strip_quoted(&texts.concat()) == expected, "{names:?}");
        // The parser's program also formats, and fails at a line break in a name.
        if sample.len() < 60 && !names[..3].concat().contains(['\r', '\n']) {
            sample.extend(texts);
        }
    }
    assert_all_parse("hostile names", sample);
    for schema in ["{K}", "a{T}", "a'b", "a\nb"] {
        Outbox::new(schema).expect_err(schema);
    }
}

/// The renderer of these tests replaces bytewise, so the server must too.
#[test]
fn names_are_escaped_bytewise() {
    for call in FILES[0].1.split("replace(").skip(1) {
        let subject = call.split(',').next().unwrap_or_default();
        assert!(subject.ends_with("collate Latin1_General_BIN2"), "replace({subject}");
    }
}

/// A name without a schema is looked up in the caller's default schema. System procedures are not.
#[test]
fn every_table_and_procedure_is_named_with_its_schema() {
    let system = ["sp_executesql", "sp_getapplock", "sp_set_session_context", "openjson"];
    // Babelfish's procedure for its settings, and the new rows in a trigger.
    let system = [&system[..], &["sp_babelfish_configure", "inserted"]].concat();
    let mut texts = render("a", "b", "c");
    texts.extend(FILES.map(|(_, file)| file.to_owned()));
    texts.extend(read_statements().into_iter().map(|(_, text)| text));
    let mut names = 0;
    for text in texts {
        let code = strip_quoted(&text).replace('(', " ( ");
        let words: Vec<&str> = code.split_whitespace().collect();
        for next in words.windows(4) {
            let name = match *next {
                ["exec", _, "=", name]
                | ["from" | "join" | "into" | "update" | "exec", name, ..] => name,
                _ => continue,
            };
            let is_alias = next[0] == "update" && name != "Q" && name.len() == 1;
            let is_bound = ["Q.Q", "sys.", "@", "#", "("].iter().any(|it| name.starts_with(it));
            assert!(is_bound || is_alias || system.contains(&name), "{next:?}");
            names += 1;
        }
    }
    assert!(names > 300, "{names} names");
}

#[test]
fn every_lock_but_that_of_init_is_taken_by_take_lock() {
    for (name, text) in read_statements() {
        assert_eq!(text.contains("sp_getapplock"), name == "init_lock", "{name}");
    }
    let all = FILES.iter().flat_map(|(_, file)| split_batches(file));
    let callers: Vec<String> = all.filter(|batch| batch.contains("sp_getapplock")).collect();
    let [public, private] = &callers[..] else { panic!("{} batches take locks", callers.len()) };
    let find = |batch: &str, start: &str| {
        find_literals(batch).into_iter().find(|text| text.starts_with(start)).expect(start)
    };
    let head = find(private, "alter procedure [changefeed].[take_lock]");
    let body = find(private, "\nas\n");
    assert!(body.contains("@DbPrincipal = @principal"));
    let texts = [
        find(public, "create procedure [changefeed].[take_lock]"),
        format!("{head}N'changefeed.locks'{body}"),
        find(private, "alter function"),
    ];
    assert_all_parse("take_lock", texts);
}
