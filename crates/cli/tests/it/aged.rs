//! The three PostgreSQL sources on an aged cluster, whose transaction ids wrap around.

use postrider_servers::postgres::{Options, Version, WRAPAROUND};
use serde_json::Value;

use crate::harness::{Home, eventually};

const VERSION_12: &str = include_str!("../../../stores/postgres/tests/it/sql/version_12.psql");
const SOURCES: [&str; 3] = [
    "kind = 'postgres-feed'",
    "kind = 'postgres-wal'\noutbox = 'logged'",
    "kind = 'postgres-changes'\noutbox = 'captured'\n[[source.table]]\nname = 'public.items'",
];
const SINK: &str =
    "[[sink]]\nkind = 'jsonl'\npath = 'events.jsonl'\nfsync = false\n[admin]\nlisten = 'off'";

/// Returns statements that give each source the event with the number `n`.
fn format_writes(n: &str) -> String {
    format!(
        "PERFORM postrider.append('k', 't', ({n})::text, 'x');
        PERFORM postrider.logged_append('k', 't', ({n})::text, 'x');
        UPDATE items SET n = {n};"
    )
}

fn list_numbers(home: &Home) -> Vec<u64> {
    let parse = |line: &str| {
        let event: Value = serde_json::from_str(line).expect("JSON");
        event["data"]["after"]["n"].as_u64().or_else(|| event["type"].as_str()?.parse().ok())
    };
    home.read_lines("events.jsonl").lines().filter_map(parse).collect()
}

#[test]
#[ignore = "needs: postgres"]
fn frozen_tables_are_upgraded_and_every_source_delivers_across_the_wraparound() {
    let server = Options::new(Version::V15).launch().expect("a server");
    let run = |sql: &str| server.psql("postgres", sql).expect("executed");
    server.age_to(WRAPAROUND - 2_300_000_000).expect("aged");
    run(VERSION_12);
    run("CREATE TABLE items (id int PRIMARY KEY, n int); INSERT INTO items VALUES (1, 0)");
    server.age_to(WRAPAROUND - 5_000).expect("aged");
    let homes = SOURCES.map(|source| {
        let home = Home::new();
        let url = server.url("postgres", "postgres");
        let from = if source.contains("changes") { "" } else { "from = 'oldest'\n" };
        let sink = SINK.replace("fsync", &format!("{from}fsync"));
        home.write("postrider.toml", format!("[source]\nurl = '{url}'\n{source}\n{sink}"));
        home.postrider(&["init"]).expect(0);
        home
    });
    // Beyond 2^53, a number that passes through a float changes.
    run("SELECT setval('postrider.outbox_seq', (1::int8 << 53) - 50),
        setval('postrider.logged_seq', (1::int8 << 53) - 50),
        postrider.append('k', 't', '0', 'x'), postrider.logged_append('k', 't', '0', 'x')");
    let _relays = homes.each_ref().map(|home| home.start(&["run"]));
    for home in &homes {
        eventually("the first event arrives", || (list_numbers(home) == [0]).then_some(()));
    }

    assert!(server.read_next_xid().expect("read") < WRAPAROUND - 100);
    run(&format!(
        "DO $$ BEGIN
            WHILE pg_current_xact_id()::text::int8 < {WRAPAROUND} - 100 LOOP COMMIT; END LOOP;
            FOR i IN 1..200 LOOP {} COMMIT; {} ROLLBACK; END LOOP;
        END $$",
        format_writes("i"),
        format_writes("999")
    ));
    assert!(server.read_next_xid().expect("read") > WRAPAROUND);
    for home in &homes {
        eventually("the last event arrives", || list_numbers(home).contains(&200).then_some(()));
        let mut numbers = list_numbers(home);
        // A relay that loses its lease on a busy machine repeats events.
        let mut seen = std::collections::BTreeSet::new();
        numbers.retain(|number| seen.insert(*number));
        assert_eq!(numbers, Vec::from_iter(0..=200));
    }
}
