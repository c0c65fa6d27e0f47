//! Examples of the rule. A table is written as a word for each column, and `_` for a dropped one.

use super::*;
use crate::catalog::history::FoundColumns;

/// Numbers the words from 1.
fn number(names: &str) -> Vec<Column> {
    let all = (1..).zip(names.split(' ').map(str::to_owned));
    all.filter(|(_, name)| name != "_").collect()
}

fn count(names: &str) -> i16 {
    i16::try_from(names.split(' ').count()).expect("a table has few columns")
}

/// Approves all columns but `secret`.
fn approve(names: &str) -> Approval {
    Approval {
        columns: number(names).into_iter().filter(|(_, name)| name != "secret").collect(),
        shape: number(names),
        last_number: count(names),
        ..Approval::default()
    }
}

/// Returns a table of which all columns are published, and none is settled.
fn to_present(names: &str) -> PresentTable {
    let describe = |(number, name): Column| {
        let is_wanted = name != "secret";
        let column = PresentColumn {
            name,
            attributes: String::new(),
            is_published: true,
            is_generated: false,
            is_wanted,
            is_hashed: false,
            is_settled: false,
        };
        (number, column)
    };
    let columns = number(names).into_iter().map(describe).collect();
    PresentTable { columns, last_number: count(names), protected: BTreeSet::new() }
}

/// Returns what is sent of a change between two approvals, and whether a snapshot follows.
fn judge(tables: [&str; 3], present: Option<&PresentTable>) -> (String, bool) {
    let [before, logged, after] = tables;
    let all = vec![(10, approve(before)), (30, approve(after))];
    let names = Vec::from_iter(logged.split(' '));
    let wanted = Vec::from_iter(logged.split(' ').filter(|name| *name != "secret"));
    let attributes = &vec![String::new(); names.len()];
    let change = Change { names: &names, attributes, wanted: &wanted, hashed: &[], commit: 20 };
    let approvals = Approvals { all, ..Approvals::default() };
    let decision = match present {
        Some(present) => decide(&approvals, &change, present),
        None => decide_dropped(&approvals, &change, &DroppedTable::default()),
    };
    (decision.names.join(" "), decision.needs_snapshot)
}

fn select(before: &str, logged: &str, after: &str, exists: bool) -> String {
    judge([before, logged, after], exists.then_some(&to_present(after))).0
}

#[test]
fn ordinary_migrations_cost_no_approved_value() {
    assert_eq!(select("id _ a", "id a new", "id _ a new", true), "id a new");
    assert_eq!(select("id a b", "id a b", "id _ b", true), "id a b");
    assert_eq!(select("id a b", "id b", "id _ b", true), "id b");
    assert_eq!(select("id a", "id a", "key a", true), "id a");
    assert_eq!(select("id a", "id a", "id a new", false), "id a");
    assert_eq!(select("id a b", "id b", "id a b", false), "id b");
    assert_eq!(select("id a b", "id a b new", "id _ b new", true), "id a b new");
    assert_eq!(select("id fax", "id email", "id _ email", true), "id email");
    assert_eq!(select("id fax", "id fax", "id _ email", true), "id fax");
    assert_eq!(select("id _", "id email", "id _ email", true), "id email");
    assert_eq!(select("id a secret", "id a secret", "id _ _", true), "id a");
    assert_eq!(select("id a b", "id b", "id _ a", true), "id b");
    assert_eq!(select("old id", "old id", "_ key", true), "old id");
    assert_eq!(select("id a", "id a a_new", "id _ a", true), "id a a_new");
    assert_eq!(select("id", "id x y", "id y x", true), "id x y");
    assert_eq!(select("id a", "id a", "id _ a", true), "id a");
}

#[test]
fn a_column_that_only_had_an_approved_name_is_left_out() {
    assert_eq!(select("id", "id extra", "id _ extra", true), "id");
    assert_eq!(select("id a secret b", "id a b", "id _ _ b", true), "id b");
    assert_eq!(select("id a", "id a", "id _ _", true), "id");
    assert_eq!(select("id a", "id a secret", "id a", false), "id a");
    assert_eq!(select("id secret a", "id a other", "id _ a", true), "id other");
    assert_eq!(select("id secret a", "id a secret", "id _ a", true), "id");
}

#[test]
fn a_dropped_table_loses_only_the_values_that_may_be_private() {
    let table = "id a secret b c";
    for (logged, sent) in [
        ("id secret b c", "id b c"),
        ("id a b c", "id c"),
        ("id secret b c a", "id b c"),
        ("id a b secret", "id a"),
    ] {
        assert_eq!(select(table, logged, table, false), sent, "{logged}");
    }
}

#[test]
fn a_value_that_may_be_a_renamed_private_one_comes_in_a_snapshot() {
    let present = to_present("id _ email");
    let outcome = judge(["id secret", "id email", "id _ email"], Some(&present));
    assert_eq!(outcome, ("id".to_owned(), true));
}

#[test]
fn no_snapshot_follows_for_a_column_that_is_certainly_gone() {
    let outcome = judge(["id a", "id a brief", "id a _"], Some(&to_present("id a _")));
    assert_eq!(outcome, ("id a".to_owned(), false));
}

#[test]
fn a_settled_name_identifies_a_column_whose_place_does_not() {
    let tables = ["id secret a", "id a secret", "id _ a secret"];
    let mut present = to_present(tables[2]);
    assert_eq!(judge(tables, Some(&present)), ("id".to_owned(), true));
    present.columns.get_mut(&3).unwrap().is_settled = true;
    assert_eq!(judge(tables, Some(&present)), ("id a".to_owned(), false));
}

#[test]
fn a_settled_private_column_casts_no_doubt_on_its_dropped_neighbour() {
    let tables = ["id fax secret", "id fax secret", "id _ secret email"];
    let mut present = to_present(tables[2]);
    assert_eq!(judge(tables, Some(&present)), ("id".to_owned(), true));
    present.columns.get_mut(&3).unwrap().is_settled = true;
    assert_eq!(judge(tables, Some(&present)), ("id fax".to_owned(), false));
}

#[test]
fn a_new_column_list_costs_no_value_of_earlier_or_later_changes() {
    let table = "id secret a";
    let mut present = to_present(table);
    present.columns.get_mut(&2).unwrap().is_published = false;
    for logged in [table, "id a"] {
        assert_eq!(judge([table, logged, table], Some(&present)), ("id a".to_owned(), false));
    }
}

#[test]
fn an_unapproved_column_is_left_out_and_costs_a_snapshot_only_if_the_log_leaves_a_doubt() {
    let approvals = Approvals { all: vec![(10, approve("id a b"))], ..Approvals::default() };
    for (logged, present, sent, needs_snapshot) in [
        ("id a b new", "id a b new", "id a b", false),
        ("id a b", "id a _ b", "id a", false),
        ("id b new", "id _ b new", "id b", true),
        ("id renamed b", "id renamed b", "id renamed b", false),
    ] {
        let names = Vec::from_iter(logged.split(' '));
        let attributes = &vec![String::new(); names.len()];
        let change = Change { names: &names, attributes, wanted: &names, hashed: &[], commit: 20 };
        let decision = decide(&approvals, &change, &to_present(present));
        assert_eq!((&*decision.names.join(" "), decision.needs_snapshot), (sent, needs_snapshot));
    }
}

#[test]
fn a_later_init_adds_only_what_the_rule_newly_names() {
    let name = |names: &str| Some(names.split(' ').map(str::to_owned).collect());
    let old = Approval { named: name("id a"), ..approve("id a") };
    let new = Approval { named: name("id a b"), ..approve("id renamed a b c") };
    assert_eq!(new.keep_known(&old).list_numbers(), BTreeSet::from([1, 2, 4]));
}

#[test]
fn a_dump_keeps_an_approval_only_if_the_table_has_the_same_names() {
    let old = Approvals { all: vec![(10, approve("_ id secret a"))], ..Approvals::default() };
    let carry = |names, generated: &[i16]| {
        old.carry(&FoundColumns { all: number(names), generated: generated.to_vec() })
    };
    assert_eq!(carry("id secret a", &[]).list_numbers(), BTreeSet::from([1, 3]));
    let with_generated = carry("id secret generated a", &[3]);
    assert_eq!(with_generated.list_numbers(), BTreeSet::from([1, 4]));
    for names in ["id a secret", "id secret a new", "id a"] {
        assert!(carry(names, &[]).is_empty(), "{names}");
    }
}
