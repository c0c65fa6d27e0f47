//! Logins, TLS, large tables, and servers with unusual settings.

use std::time::Duration;

use postrider_conformance::samples::{consumer, event, foreign_event, fresh_id};
use postrider_core::SchemaOnOpen::Require;
use postrider_core::{Checkpoints, Entry, Feed, LaterEvents, Position, Tally};
use postrider_servers::mysql::{Options, Version, shared};
use postrider_store_mysql::{AuthConfig, AuthMethod, MySqlConfig, MySqlStore, TlsConfig};

use crate::support::{Account, Fixture, only};

on_all_servers! {
    #[ignore = "slow"]
    logins_follow_the_rules_for_tls_and_tokens
    #[ignore = "slow"]
    unusual_defaults_are_overridden_or_named
    #[ignore = "slow"]
    large_counts_are_estimated_and_bad_rows_are_parked
}

async fn find_refusal(config: MySqlConfig) -> Option<&'static str> {
    let error = MySqlStore::open(config).await.err()?;
    assert!(!format!("{error:?}").contains("s3cret"));
    Some(error.code_id().unwrap_or_else(|| panic!("{error:?}")))
}

async fn logins_follow_the_rules_for_tls_and_tokens(version: Version) {
    let server = Options::new(version).tls().launch().unwrap();
    let fixture = Fixture::open(server.create_database().unwrap()).await;
    let account = Account::create(&fixture.database, &["relay"]);
    fixture.sql(&format!("ALTER USER '{}'@'%' REQUIRE SSL", account.name()));
    let with = |tail: &str| MySqlConfig::new(format!("{}{tail}", account.url));
    let trust = TlsConfig::new().ca_file(server.authority());
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "s3cret").unwrap();
    let token = AuthConfig::new().auth(AuthMethod::TokenFile).token_file(file.path());
    let bare = MySqlConfig::new(fixture.database.url_as(account.name(), None));
    let socket =
        std::path::PathBuf::from_iter(fixture.sql("SELECT @@datadir, @@socket").split('|'));
    let by_socket = format!("{}?socket={}", fixture.database.url(), socket.display());
    for (config, refusal) in [
        (with("").tls(trust.clone()), None),
        (with(&format!("?sslMode=VERIFY_CA&ssl-ca={}", server.authority().display())), None),
        (with("?ssl-mode=REQUIRED"), None),
        (bare.login(token).tls(trust.clone()), None),
        (MySqlConfig::new(by_socket), None),
        (with("?ssl-mode=VERIFY_IDENTITY"), Some("tls.trust")),
        (with(&format!("?socket={}.gone", socket.display())), Some("net.connect")),
        (with(""), Some("net.login")),
        (with("").password("not-s3cret").tls(trust), Some("net.login")),
        (MySqlConfig::new(server.url("missing")), Some("mysql.database")),
        (MySqlConfig::new(server.url("mysql")).on_open(Require), Some("source.schema")),
    ] {
        assert_eq!(find_refusal(config.clone()).await, refusal, "{}", config.url.expose());
    }
    fixture.sql("UPDATE postrider_state SET version = 9, compatible_from = 8");
    assert_eq!(find_refusal(with("?ssl-mode=REQUIRED")).await, Some("source.newer-schema"));
}

async fn unusual_defaults_are_overridden_or_named(version: Version) {
    let server = Options::new(version).setting("character_set_server=latin1").launch().unwrap();
    let database = server.create_database().unwrap();
    let settings = "/*!80013 SET GLOBAL sql_require_primary_key = ON */;
        SET GLOBAL sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES', GLOBAL time_zone = '-11:00',
        GLOBAL autocommit = 0, GLOBAL completion_type = 1, GLOBAL sql_safe_updates = 1,
        GLOBAL sql_select_limit = 1, GLOBAL auto_increment_increment = 5, GLOBAL wait_timeout = 3,
        GLOBAL default_storage_engine = MyISAM, GLOBAL max_allowed_packet = 4194304;
        SET GLOBAL TRANSACTION ISOLATION LEVEL SERIALIZABLE";
    database.sql(settings).unwrap();
    let config = MySqlConfig::new(database.url()).partitions(1);
    let (twin, fixture) = tokio::join!(MySqlStore::open(config.clone()), Fixture::open(database));
    assert_eq!(twin.unwrap().identity(), fixture.store.identity());
    let events = [foreign_event(fresh_id()), foreign_event(fresh_id())];
    fixture.append(&events).await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    let read = fixture.read_after(&Position::START).await;
    let expected = events.map(|new| new.identified(fresh_id));
    assert!(read.iter().filter_map(Entry::event).eq(&expected), "{read:?}");

    fixture.append(&[event("a", 1)]).await;
    fixture.sql("SET GLOBAL read_only = ON");
    assert_eq!(fixture.store.head(&only()).await.unwrap_err().code_id(), Some("mysql.read-only"));
    fixture.sql(
        "SET GLOBAL read_only = OFF, GLOBAL binlog_format = STATEMENT,
            GLOBAL innodb_flush_log_at_trx_commit = 2, GLOBAL sync_binlog = 0;
        TRUNCATE postrider_key_locks; ALTER TABLE postrider_ids ENGINE = MyISAM",
    );
    let refused = fixture.store.head(&only()).await.unwrap_err();
    assert_eq!(refused.code_id(), Some("mysql.binlog-format"));
    let advice = fixture.store.read_advice().await.unwrap();
    let codes = advice.attention.iter().chain(&advice.weaker).filter_map(|one| one.code_id());
    let expected = "mysql.engine mysql.binlog-format mysql.key-locks mysql.durability mysql.packet";
    let binlog = if version.is_mariadb() { "" } else { " mysql.durability" };
    assert_eq!(Vec::from_iter(codes).join(" "), [expected, binlog].concat());
}

async fn large_counts_are_estimated_and_bad_rows_are_parked(version: Version) {
    let fixture = Fixture::open(shared(version).unwrap()).await;
    let store = &fixture.store;
    let columns = "id, `key`, topic, type, content_type, payload";
    let insert = format!("INSERT INTO postrider_outbox (appended_ms, {columns}, headers)");
    fixture.sql(&format!(
        "{insert} VALUES (1, '', x'ff', 't', 'T', 'c', '', NULL),
            (1, '', 'k', 't', 'T', 'c', '', REPEAT(' ', 5000000))"
    ));
    let read = fixture.read_after(&Position::START).await;
    assert!(matches!(read[..], [Entry::Malformed(_), Entry::Malformed(_)]), "{read:?}");
    let lease = fixture.acquire().await;
    store.advance(&lease, &consumer("c"), read[1].position(), Tally::default()).await.unwrap();
    fixture.sql(&format!(
        "{insert} SELECT 1, slot, slot, 't', 'T', 'c', '', NULL
        FROM postrider_key_locks, (SELECT 1 UNION SELECT 2) two WHERE slot < 55000;
        INSERT INTO postrider_later (not_before_ms, slot, size, {columns})
        SELECT 1, 0, 0, slot, 'k', 't', 'T', 'c', '' FROM postrider_key_locks WHERE slot < 30000;
        ANALYZE TABLE postrider_later"
    ));
    assert!((15_000..60_000).contains(&store.count_later().await.unwrap().waiting));
    assert_eq!(store.progress().await.unwrap()[0].pending, 110_000);
    store.head(&only()).await.unwrap();
    assert_eq!(store.progress().await.unwrap()[0].pending, 110_000);
}
