//! Calls the poll's decisions directly.

use serde_json::{from_value, json};

use super::ListingChange::{Added, Redefined};
use super::*;
use crate::catalog::history::MemberRecord;
use crate::catalog::metadata::TableMetadata;
use crate::config::TableConfigs;
use crate::session::state::TableSchema;

/// Publication 7 in version 100 lists the table in its row 8, which has version 200.
const MEMBERSHIP: &str = "7:100:8:200";

fn configure() -> ChangesConfig {
    ChangesConfig::new(TableConfigs::default())
}

fn without_snapshots() -> ChangesConfig {
    configure().snapshot(SnapshotMode::Never)
}

fn without_repairs() -> ChangesConfig {
    configure().snapshot_on_schema_change(false)
}

fn captured() -> TableState {
    TableState { membership: Some(MEMBERSHIP.to_owned()), ..TableState::default() }
}

fn publish(membership: &str) -> PublishedTable {
    PublishedTable {
        id: 1,
        name: "s.t".to_owned(),
        root: "s.t".to_owned(),
        names: ["s", "t"].map(str::to_owned),
        has_deletes: true,
        membership: membership.to_owned(),
        definition: String::new(),
        partitions: String::new(),
        storage: String::new(),
    }
}

fn list(member: &PublishedTable) -> Listing<'_> {
    Listing { member, publication: None, history: None, has_gap: false }
}

#[test]
fn a_new_table_gets_a_snapshot_unless_the_settings_want_none() {
    let member = publish(MEMBERSHIP);
    let decide = |config| decide_listing(&TableState::default(), &list(&member), &config);
    assert_eq!(decide(configure()), Added(Remedy::Snapshot));
    assert_eq!(decide(without_snapshots()), Added(Remedy::None));
    assert_eq!(decide_listing(&captured(), &list(&member), &configure()), ListingChange::None);
}

#[test]
fn a_table_whose_changes_may_have_been_missed_gets_a_snapshot_or_a_warning() {
    let [same, altered, added_again] = [MEMBERSHIP, "7:101:8:200", "7:100:9:201"].map(publish);
    for listing in [Listing { has_gap: true, ..list(&same) }, list(&altered), list(&added_again)] {
        assert_eq!(decide_listing(&captured(), &listing, &configure()), Added(Remedy::Snapshot));
        let change = decide_listing(&captured(), &listing, &without_snapshots());
        assert_eq!(change, Added(Remedy::Warning));
    }
}

#[test]
fn a_new_owner_excuses_only_the_new_version_of_the_same_publication() {
    for (version, row, is_by_new_owner, expected) in [
        ("7:101:", "8:200", true, ListingChange::None),
        ("7:101:", "8:200", false, Added(Remedy::Snapshot)),
        ("7:101:", "9:201", true, Added(Remedy::Snapshot)),
        ("6:101:", "8:200", true, Added(Remedy::Snapshot)),
    ] {
        let publication = json!({ "version": version, "now": { "owner": 10, "updates": 1 },
            "is_by_new_owner": is_by_new_owner, "moved": 1 });
        let publication = from_value(publication).unwrap();
        let member = publish(&format!("{version}{row}"));
        let listing = Listing { publication: Some(&publication), ..list(&member) };
        assert_eq!(decide_listing(&captured(), &listing, &configure()), expected, "{member:?}");
    }
}

#[test]
fn a_row_that_init_has_replaced_by_an_equivalent_one_causes_no_snapshot() {
    let member = publish("7:100:9:201");
    for (replaces, expected) in [("8:200", ListingChange::None), ("5:150", Added(Remedy::Snapshot))]
    {
        let row = Some("9:201".to_owned());
        let record = MemberRecord { row, replaces: Some(replaces.to_owned()), filter: None };
        let history = TableHistory { member: Some(record), ..TableHistory::default() };
        let listing = Listing { history: Some(&history), ..list(&member) };
        assert_eq!(decide_listing(&captured(), &listing, &configure()), expected);
    }
}

#[test]
fn other_partitions_get_a_remedy_here_only_if_no_metadata_can_be_compared() {
    let member = PublishedTable { partitions: "other".to_owned(), ..publish(MEMBERSHIP) };
    let known = TableState { metadata: Some(TableMetadata::default()), ..captured() };
    let decide = |state, config| decide_listing(state, &list(&member), config);
    let (unknown, usual, never) = (captured(), configure(), without_snapshots());
    assert_eq!(decide(&unknown, &never), Redefined(Remedy::Warning));
    assert_eq!(decide(&unknown, &usual), Redefined(Remedy::Snapshot));
    assert_eq!(decide(&known, &usual), Redefined(Remedy::None));
}

#[test]
fn other_columns_and_other_hashes_get_a_snapshot_or_a_warning() {
    let metadata = from_value(json!({ "columns": { "1": { "name": "mail" } } })).unwrap();
    let state = TableState {
        lists: Some(Default::default()),
        schema: Some(TableSchema { columns: vec![("mail".into(), 25, -1)], ..Default::default() }),
        metadata: Some(metadata),
        ..captured()
    };
    let rule = || TableConfig::new("s.*");
    for (rule, config, expected) in [
        (rule(), configure(), None),
        (rule().hide(vec!["absent".into()]), configure(), Some(Remedy::None)),
        (rule().hide(vec!["mail".into()]), configure(), Some(Remedy::Snapshot)),
        (rule().hide(vec!["mail".into()]), without_snapshots(), Some(Remedy::Warning)),
        (rule().hash(vec!["mail".into()]), configure(), Some(Remedy::Snapshot)),
        (rule().hash(vec!["mail".into()]), without_repairs(), Some(Remedy::Warning)),
    ] {
        assert_eq!(decide_column_lists(&state, &rule, &config), expected, "{rule:?}");
    }
}

#[test]
fn altered_keys_get_a_snapshot_if_rows_or_deletes_would_be_lost() {
    let waiting = TableState { reread: vec![vec!["7".to_owned()]], ..captured() };
    for (state, find_deletes, alters_key, config, expected) in [
        (captured(), false, true, without_repairs(), false),
        (captured(), false, false, configure(), true),
        (captured(), true, true, without_repairs(), true),
        (captured(), true, true, without_snapshots(), false),
        (waiting.clone(), true, false, without_repairs(), false),
        (waiting, false, true, without_snapshots(), true),
    ] {
        let rule = TableConfig::new("s.t").find_deletes(find_deletes);
        let changes = [SilentChange { cause: String::new(), kind: SilentKind::Other, alters_key }];
        let decision = decide_silent_changes(&state, &rule, &changes, None, &config);
        assert_eq!(decision.needs_snapshot, expected, "{state:?} {rule:?} {alters_key}");
    }
}
