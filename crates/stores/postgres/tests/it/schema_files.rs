//! The rules that the files in `schema/` follow.

use std::collections::BTreeSet;
use std::path::Path;

use postrider_servers::postgres::Version;

use crate::function_pages::{SCHEMA, read_files};
use crate::support::Fixture;

/// Returns the names that follow `before` in the files of a folder.
fn list_names(folder: &str, before: &str) -> Vec<String> {
    let text = read_files(&Path::new(SCHEMA).join(folder), "sql").concat();
    let read_name = |rest: &str| {
        let letters = rest.trim_start_matches('{').chars();
        letters.take_while(|letter| letter.is_alphanumeric() || *letter == '_').collect()
    };
    text.split(before).skip(1).map(read_name).collect()
}

#[test]
fn the_outbox_reaches_other_features_only_through_hooks() {
    let list_created = |folder| {
        let kinds = ["REPLACE FUNCTION {schema}.", "CREATE TABLE {schema}."];
        BTreeSet::from_iter(kinds.iter().flat_map(|kind| list_names(folder, kind)))
    };
    let others = &list_created("") - &list_created("outbox");
    let mut used = &BTreeSet::from_iter(list_names("outbox", "{schema}.")) & &others;
    used.retain(|name| !name.contains("hook_"));
    // `reset_for_tests` looks for the inbox itself, because either size may have one.
    used.retain(|name| !["inbox", "inbox_cursor"].contains(&name.as_str()));
    let released_hooks = ["has_expired_documents", "outbox_append_all_at", "renew_event_ids"];
    assert_eq!(Vec::from_iter(used), released_hooks);
}

/// A name with a line break would end the comment, and `adopt_table` quotes bodies by their dollar
/// signs.
#[test]
fn no_comment_has_a_name_filled_in_or_a_dollar_quote() {
    for line in read_files(Path::new(SCHEMA), "sql").concat().lines() {
        let is_unsafe =
            line.contains("{schema") || line.contains("{outbox") || line.matches('$').count() > 1;
        assert!(!(line.trim_start().starts_with("--") && is_unsafe), "{line}");
    }
}

#[test]
fn only_one_file_asks_for_the_age_of_a_transaction_id() {
    let mut files = read_files(Path::new(SCHEMA), "sql");
    files.push(include_str!("../../scripts/finish.sql").to_owned());
    files.retain(|text| text.contains(" age(") || text.contains("(age("));
    assert_eq!(files, [include_str!("../../schema/outbox/shared/transaction_ids.sql")]);
}

#[tokio::test]
async fn plpgsql_check_finds_only_a_planted_mistake() {
    let fixture = Fixture::new(Version::V15, 1).await;
    let prepare = "CREATE EXTENSION plpgsql_check;
        CREATE TABLE numbered (id bigserial, key text, topic text, type text, payload text);
        CREATE TABLE stamped (LIKE numbered);
        SELECT postrider.adopt_table('numbered', add_columns => false),
            postrider.adopt_table('stamped', '{}', true);
        CREATE FUNCTION postrider.planted() RETURNS void LANGUAGE plpgsql
            AS 'BEGIN PERFORM typo FROM postrider.feed; END'";
    fixture.database.psql(prepare).expect("prepare");
    // This needs a new session, because version 2.3 crashes in one that has run these functions.
    let found = fixture.database.psql(include_str!("sql/lint.sql")).expect("check");
    assert_eq!(found, r#"planted|1|column "typo" does not exist"#);
}
