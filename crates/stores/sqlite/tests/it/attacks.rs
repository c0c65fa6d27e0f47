//! Tables that shadow Postrider's, and rows over the limits.
//!
//! Invariant: a committed event is in the main database, and no row is read whole unless it fits.

use postrider_core::*;
use postrider_store_sqlite::sqlite_error;

use crate::support::*;

#[tokio::test]
async fn temporary_tables_shadow_none_of_ours() {
    let fixture = Fixture::new(1).await;
    let shadow = fixture.store.transaction(|tx| {
        let script = "SELECT group_concat(format(
            'CREATE TEMP TABLE %s AS SELECT * FROM main.%s;', name, name), '')
            FROM sqlite_schema WHERE type = 'table' AND name LIKE 'postrider%'";
        tx.query_row(script, [], |row| row.get::<_, String>(0))
            .and_then(|script| tx.execute_batch(&script))
            .map_err(|error| sqlite_error("create the shadows", error))
    });
    shadow.await.expect("the shadows exist");
    save(&fixture.store, vec![event("a", "1")]).await.expect("saved");
    assert_eq!(fixture.drain().await.len(), 1, "the event is in the real outbox");
    let append = fixture.store.transaction(move |tx| {
        tx.execute("INSERT INTO main.postrider_append (key, topic, type) VALUES (1, 2, 3)", [])
            .map_err(|error| sqlite_error("append by SQL", error))
    });
    append.await.expect("appended");
    fixture.acquire_lease(&p(0, 1), "relay").await;
    for (table, rows) in [("outbox", 2), ("lease", 1)] {
        let count = format!("SELECT count(*) FROM postrider_{table}");
        let found = fixture.connect().query_row(&count, [], |row| row.get::<_, i64>(0));
        assert_eq!(found.expect("counted"), rows, "{table}");
    }
}

#[test]
fn every_statement_names_the_main_database() {
    let mut paths = vec![std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src")];
    while let Some(path) = paths.pop() {
        if let Ok(entries) = std::fs::read_dir(&path) {
            paths.extend(entries.map(|entry| entry.expect("an entry").path()));
            continue;
        }
        let source = std::fs::read_to_string(&path).expect("a source file");
        let words: Vec<&str> = source.split_whitespace().collect();
        for pair in words.windows(2).filter(|pair| pair[1].starts_with("postrider_")) {
            let keywords = ["FROM", "INTO", "JOIN", "UPDATE"];
            assert!(!keywords.iter().any(|word| pair[0].ends_with(word)), "{path:?}: {pair:?}");
        }
    }
}

#[tokio::test]
async fn a_row_over_the_limit_is_not_read_whole() {
    let fixture = Fixture::new(1).await;
    fixture.append(vec![event("a", "1")]).await;
    let headers = limits::MAX_HEADERS_JSON_BYTES + 1;
    let payload = limits::MAX_PAYLOAD_BYTES + 1;
    // White space in the headers passes every check of the table.
    let attack = format!(
        "INSERT INTO postrider_append (key, topic, type, headers, payload)
             VALUES ('b', 't', 'E', format('%{headers}s', '{{}}'), 'head');
         PRAGMA ignore_check_constraints = ON;
         UPDATE postrider_outbox SET payload = zeroblob({payload}) WHERE key = 'a';"
    );
    fixture.connect().execute_batch(&attack).expect("written");
    fixture.append(vec![event("c", "3")]).await;
    let page = fixture.read_page(&p(0, 1), &Position::START).await;
    for (entry, (length, head)) in page.entries.iter().zip([(payload, ""), (headers, "head")]) {
        let Entry::Malformed(malformed) = entry else { panic!("{entry:?}") };
        assert_eq!(malformed.raw.len(), head.len());
        assert!(malformed.reason.contains(&length.to_string()), "{}", malformed.reason);
    }
    assert_eq!(record(&page.entries[2]).event.key().as_str(), "c");
}

#[tokio::test]
async fn an_event_larger_than_its_page_arrives_whole_and_alone() {
    let fixture = Fixture::new(1).await;
    let large = "x".repeat(2 << 20);
    let all = ["1", &large, &large, "4"];
    fixture.append(all.map(|payload| event("a", payload)).to_vec()).await;
    let mut after = Position::START;
    for expected in all {
        let limit = BatchLimit { records: 10, bytes: 100_000 };
        let page = Feed::read(&fixture.store, &p(0, 1), &after, limit).await.expect("read");
        assert!(payloads(&page) == [expected]);
        after = page.position;
    }
}
