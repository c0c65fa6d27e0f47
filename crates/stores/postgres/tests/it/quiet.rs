//! A database in which nothing happens.

use std::time::Instant;

use postrider_core::{Feed, Position};
use postrider_servers::postgres::{Options, Version, shared};
use postrider_servers::wait::{DEADLINE, Wait, until};
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::support::{Fixture, LIMIT, event, on_both_versions, open_session, p, record};

/// The sequence of a fresh outbox was never drawn from; that is no news.
async fn a_fresh_outbox_makes_no_ticks_while_nothing_happens(version: Version) {
    let database = shared(version).expect("a server");
    let options = PostgresConfig::new(database.url());
    drop(PostgresStore::open(options).await.expect("open"));
    let tick = "select outcome from postrider.tick('outbox', min_interval_ms => 0)";
    for _ in 0..3 {
        assert_eq!(database.psql(tick).expect("called"), "quiet");
    }
    database.psql("select postrider.append('k', 't', 'T', '{}')").expect("appended");
    assert_eq!(database.psql(tick).expect("called"), "made");
    assert_eq!(database.psql(tick).expect("called"), "quiet");
}

/// Each unrelated commit changes the snapshot that a probe reads, and one transaction stays open.
async fn a_waiting_reader_probes_and_unrelated_commits_cause_no_polls(version: Version) {
    let settings = ["logging_collector = on", "log_filename = 'all'", "log_statement = 'all'"];
    let server = settings.into_iter().fold(Options::new(version), Options::setting);
    let server = server.launch().expect("a server");
    let database = server.create_database().expect("a database");
    let config = PostgresConfig::new(database.url()).partitions(1);
    let store = PostgresStore::open(config).await.expect("open");
    let open = open_session(&database.url()).await;
    open.batch_execute("BEGIN; SELECT pg_current_xact_id()").await.expect("an id");
    let other = open_session(&database.url()).await;
    let head = store.read(&p(0, 1), &Position::START, LIMIT).await.expect("read").position;
    let count = |part: &str| {
        let log = std::fs::read_to_string(server.data().join("log/all")).expect("a log");
        log.matches(part).count() as u64
    };
    let count_polls = || count("SELECT newest, outcome, wait_ms");
    let polls_before = count_polls();
    let began = Instant::now();
    let commit = async {
        let wait = Wait::new("it has probed", DEADLINE);
        while count("SELECT pg_catalog.pg_sequence_last_value($1)") < 100 {
            other.batch_execute("SELECT pg_current_xact_id()").await.expect("a commit");
            wait.pause_async().await.expect("in time");
        }
    };
    tokio::select! {
        () = store.changed_after(&head) => panic!("no event was appended"),
        () = commit => {}
    }
    // One poll a second is the fallback. The others come with the first probe, and with the
    // transactions that it found open.
    let polls = count_polls() - polls_before;
    assert!(polls <= began.elapsed().as_secs() + 5, "{polls} polls");
}

async fn a_waiting_reader_frees_the_cached_events(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    fixture.append(vec![event("k", "1")]).await;
    let page = fixture.read_page(&p(0, 1), &Position::START).await;
    let payload = record(&page.entries[0]).event.payload().clone();
    drop(page.entries);
    assert!(!payload.is_unique(), "the cache has the event");
    let head = fixture.store.head(&p(0, 1)).await.expect("the head");
    tokio::select! {
        () = fixture.store.changed_after(&head) => panic!("no event was appended"),
        () = until("the cache has dropped it", async || payload.is_unique()) => {}
    }
}

async fn an_hour_of_renewals_causes_no_analyze(version: Version) {
    let fixture = Fixture::new(version, 8).await;
    // In an hour, a relay renews eight leases 2,400 times.
    let spared = "SELECT count(*) FROM pg_class AS c, pg_options_to_table(c.reloptions) AS o
        WHERE c.oid IN ('postrider.lease'::regclass, 'postrider.relay'::regclass)
            AND CASE o.option_name WHEN 'autovacuum_analyze_threshold'
                THEN o.option_value::integer > 8 * 2400 END";
    assert_eq!(fixture.database.psql(spared).expect("counted"), "2");
}

on_both_versions! {
    an_hour_of_renewals_causes_no_analyze
    a_waiting_reader_frees_the_cached_events
    a_fresh_outbox_makes_no_ticks_while_nothing_happens
    a_waiting_reader_probes_and_unrelated_commits_cause_no_polls
}
