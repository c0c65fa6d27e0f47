//! The triggers of an adopted table: who adds them, how their lack is reported, and how retention
//! and `release_table` remove what they have kept.

use std::time::Duration;

use postrider_core::{Position, Retention, RetentionPolicy};
use postrider_servers::postgres::{Options, Version};
use postrider_store_postgres::tables::Removal;
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::by_sql::{collect_notices, expect_error};
use crate::copies::{dump, init, open, run_cleanly};
use crate::deleted_rows::Adopted;
use crate::roles::{Role, grant};
use crate::support::{create_database, open_session, query_value, wait_until_true};

const TABLE: &str = "CREATE TABLE box (id bigserial PRIMARY KEY, key text DEFAULT 'k',
    topic text DEFAULT 't', type text DEFAULT 'T', payload text)";
/// The consumer `c` has received from the log all that is committed.
const PASS_IN_LOG: &str = "INSERT INTO postrider.wal_base
    (outbox, consumer, snapshot, lsn, seq, floor, system, timeline, publication)
    VALUES ('box', 'c', pg_current_snapshot(), '0/0', 0, 0, postrider.read_system_id(), 1, '')";
const TRIGGERS: &str = "SELECT count(*) FROM pg_trigger WHERE tgname ~ '^postrider'";

async fn prune(store: &PostgresStore, keep: Duration) -> u64 {
    let policy = RetentionPolicy { keep, batch: 1_000, dry_run: false };
    store.prune(None, &policy).await.expect("pruned").events
}

fn find_statement(problem: &str) -> &str {
    problem.rsplit_once(", run ").expect(problem).1
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_deletes_only_delivered_kept_rows_and_keeps_none_of_its_own() {
    for (add_columns, deletes) in [(true, true), (true, false), (false, true), (false, false)] {
        let arguments = format!(r#"'{{"delete": {deletes}}}', {add_columns}"#);
        let mut table = Adopted::create_with(Version::V15, TABLE, &arguments).await;
        table.run("1; DELETE FROM box; 2; 3").await;
        assert_eq!(table.read().await, "1 2 3");
        table
            .run("UPDATE box SET type = 'sent' WHERE id = 2; 4; DELETE FROM box WHERE id = 4")
            .await;
        assert_eq!(prune(&table.store, Duration::from_secs(3_600)).await, 0);
        assert_eq!(prune(&table.store, Duration::ZERO).await, if deletes { 3 } else { 1 });
        assert_eq!(table.count_kept().await, 1);
        assert_eq!(table.read().await, "4");
        prune(&table.store, Duration::ZERO).await;
        assert_eq!(table.count_kept().await, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_retention_has_passed_is_not_kept() {
    // In a server of its own, no other test's transaction is older than the rows.
    let server = Options::new(Version::V15).launch().expect("started");
    let url = server.url("postgres", "postgres");
    let app = open_session(&url).await;
    init(&url, "outbox").await;
    run_cleanly(&url, &format!("{TABLE}; SELECT postrider.adopt_table('box', '{{}}', true)"));
    let late = open_session(&url).await;
    run_cleanly(&url, "INSERT INTO box (payload) VALUES ('old'), ('old')");
    late.batch_execute("BEGIN; INSERT INTO box (payload) VALUES ('late')").await.expect("open");
    run_cleanly(
        &url,
        "SELECT postrider.tick('box', 0);
        DELETE FROM postrider.box_tick WHERE stamp < (SELECT max(stamp) FROM postrider.box_tick);",
    );
    late.batch_execute("COMMIT").await.expect("committed");
    run_cleanly(&url, "DELETE FROM box WHERE id = 1; TRUNCATE box");
    let kept = "SELECT string_agg(convert_from(payload, 'UTF8'), ' ') FROM postrider.box_kept";
    assert_eq!(query_value::<String>(&app, kept).await, "late");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_or_disabled_trigger_is_a_problem_until_the_printed_call_or_init() {
    let mut table = Adopted::create(Version::V15, true).await;
    for job in ["delete", "truncate", "numbers"] {
        let sql = format!("SELECT tgname::text FROM pg_trigger WHERE tgname ~ '_{job}$'");
        let name: String = query_value(&table.app, &sql).await;
        table.run(&format!("ALTER TABLE box DISABLE TRIGGER {name}")).await;
        let problem = table.list_problems().await;
        assert!(problem.contains(&format!("{name} is disabled")), "{problem}");
        table.run(find_statement(&problem)).await;
        assert_eq!(table.list_problems().await, "");
        table.run(&format!("DROP TRIGGER {name} ON box")).await;
        assert!(table.list_problems().await.contains(&format!("{name} is missing")));
        table.store = init(&table.database.url(), "box").await;
        assert_eq!(table.list_problems().await, "");
    }
    table.run("1; DELETE FROM box; 2; TRUNCATE box").await;
    assert_eq!(table.read().await, "1 2");
}

#[tokio::test(flavor = "multi_thread")]
async fn init_gives_up_on_a_busy_table_and_holds_up_no_writer() {
    let table = Adopted::create(Version::V15, true).await;
    table.run("ALTER TABLE box DISABLE TRIGGER USER; BEGIN; 1").await;
    let store = init(&table.database.url(), "box").await;
    run_cleanly(&table.database.url(), "SET lock_timeout = 100; INSERT INTO box DEFAULT VALUES");
    assert!(store.warnings().await.expect("checked").concat().contains("is disabled"));
}

#[tokio::test(flavor = "multi_thread")]
async fn init_outwaits_a_vacuum_without_holding_up_a_writer() {
    let table = Adopted::create(Version::V15, true).await;
    table
        .run(
            "ALTER TABLE box DISABLE TRIGGER USER;
            BEGIN; LOCK TABLE box IN SHARE UPDATE EXCLUSIVE MODE",
        )
        .await;
    let (url, writer) = (table.database.url(), open_session(&table.database.url()).await);
    let vacuum = async {
        let is_waiting = "SELECT count(*) > 0 FROM pg_locks
            WHERE relation = 'box'::regclass AND NOT granted";
        wait_until_true(&writer, is_waiting).await;
        let write = "SET lock_timeout = 100; INSERT INTO box DEFAULT VALUES";
        writer.batch_execute(write).await.expect("no wait");
        table.run("SELECT pg_sleep(0.5); COMMIT").await;
    };
    let longer = format!("ALTER DATABASE {} SET deadlock_timeout = '20s'", table.database.name());
    writer.batch_execute(&longer).await.expect("set");
    tokio::join!(init(&url, "box"), vacuum);
    assert_eq!(table.list_problems().await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kept_row_above_the_sequence_goes_once_the_log_has_delivered_it() {
    let table = Adopted::create(Version::V15, false).await;
    let insert = "INSERT INTO box (id) VALUES (1 << 30); DELETE FROM box";
    table
        .run(&format!(
            "INSERT INTO postrider.checkpoint (outbox, consumer, partition)
                VALUES ('box', 'c', 'wal'); {insert}"
        ))
        .await;
    prune(&table.store, Duration::ZERO).await;
    assert_eq!(table.count_kept().await, 1);
    table.run(&format!("{PASS_IN_LOG}; {insert}")).await;
    prune(&table.store, Duration::from_secs(3_600)).await;
    assert_eq!(table.count_kept().await, 2);
    prune(&table.store, Duration::ZERO).await;
    assert_eq!(table.count_kept().await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_table_is_released_and_a_copy_without_data_keeps_rows() {
    let table = Adopted::create(Version::V15, true).await;
    let copy = create_database(Version::V15).await;
    run_cleanly(&copy.url(), &dump(&table.database.url(), &["--schema-only"]));
    let truncate = "INSERT INTO box DEFAULT VALUES; TRUNCATE box";
    assert_eq!(collect_notices(&copy.url(), truncate).await, [""; 0]);
    assert_eq!(copy.psql("SELECT count(*) FROM postrider.box_kept").expect("counted"), "1");

    table.run("1; DELETE FROM box; DROP TABLE box CASCADE").await;
    let release = "SELECT postrider.release_table('box')";
    assert!(collect_notices(&table.database.url(), release).await.concat().contains("are lost"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_partition_gets_its_trigger_from_the_relay() {
    let mut table = Adopted::create_partitioned(Version::V15).await;
    table.run("CREATE TABLE box_2 PARTITION OF box FOR VALUES IN (2)").await;
    assert!(table.list_problems().await.contains("box_2 are not kept"));
    prune(&table.store, Duration::from_secs(3_600)).await;
    assert_eq!(table.list_problems().await, "");
    table.run("INSERT INTO box (payload, note) VALUES ('1', 2); TRUNCATE box_2").await;
    assert_eq!(table.read().await, "1");
    table.run("ALTER TABLE box DISABLE TRIGGER ALL; ALTER TABLE box ENABLE TRIGGER ALL").await;
    prune(&table.store, Duration::from_secs(3_600)).await;
    table.run("2; SET session_replication_role = replica; DELETE FROM box; RESET ALL").await;
    assert_eq!(table.read().await, "2");
    // Someone's decision to disable a trigger is reported, and not undone.
    table.run("ALTER TABLE box_2 DISABLE TRIGGER USER").await;
    prune(&table.store, Duration::from_secs(3_600)).await;
    assert!(table.list_problems().await.contains("is disabled"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_triggers_follow_a_swap_of_the_table() {
    let mut table = Adopted::create_with(Version::V15, TABLE, r#"'{"delete": true}', false"#).await;
    table
        .run(
            r#"1; DELETE FROM box; BEGIN; CREATE TABLE next (LIKE box INCLUDING ALL);
            ALTER TABLE box RENAME TO old; ALTER TABLE next RENAME TO box;
            SELECT postrider.adopt_table('box', '{"delete": true}'); COMMIT;
            2; DELETE FROM box; INSERT INTO old (payload) VALUES ('no event'); DELETE FROM old"#,
        )
        .await;
    assert_eq!(table.read().await, "1 2");
    assert_eq!(table.list_problems().await, "");
    assert_eq!(query_value::<i64>(&table.app, TRIGGERS).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_outbox_keeps_the_rows_that_the_retention_of_another_deletes() {
    let mut table = Adopted::create_with(Version::V15, TABLE, r#"'{"delete": true}', true"#).await;
    table.run("SELECT postrider.adopt_table('box', '{}', true, 'other'); 1; 2").await;
    assert_eq!(table.read().await, "1 2");
    assert_eq!(table.list_problems().await, "");
    assert_eq!(prune(&table.store, Duration::ZERO).await, 2);
    table.store = init(&table.database.url(), "other").await;
    table.position = Position::START;
    assert_eq!(table.read().await, "1 2");
}

#[tokio::test(flavor = "multi_thread")]
async fn release_and_removal_lose_no_kept_row_and_leave_no_trigger() {
    let mut table = Adopted::create(Version::V15, true).await;
    let release = "SELECT postrider.release_table('box')";
    table.run("1; DELETE FROM box").await;
    let (code, message) = expect_error(&table.app, release).await;
    assert!(code == "55006" && message.contains("DELETE FROM postrider.box_kept"), "{message}");
    assert_eq!(table.read().await, "1");
    table.run(&format!("{release}; 2; DELETE FROM box")).await;
    let left = format!(
        "SELECT ({TRIGGERS}) + count(*) FROM (SELECT relname, relnamespace FROM pg_class
            UNION ALL SELECT proname, pronamespace FROM pg_proc) AS o (name, home)
        WHERE name ~ '^box' AND home = 'postrider'::regnamespace"
    );
    assert_eq!(query_value::<i64>(&table.app, &left).await, 0);

    table.run("SELECT postrider.adopt_table('box', '{}', true)").await;
    let removal = Removal::new(&PostgresConfig::new(table.database.url()).outbox("box"), "", "");
    let counted = removal.count_rows().await.expect("counted");
    table.run("3; DELETE FROM box").await;
    removal.run(Some(counted)).await.expect_err("a row was kept since the count");
    removal.run(Some(counted + 1)).await.expect("removed");
    assert_eq!(query_value::<i64>(&table.app, &left).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_does_not_own_the_table_is_told_who_must_add_the_triggers() {
    let database = create_database(Version::V15).await;
    let [owner, app, relay] = ["owner", "app", "relay"].map(|it| Role::new(&database, it));
    let sql = format!(
        "GRANT CREATE ON DATABASE {} TO {owner}; GRANT CREATE ON SCHEMA public TO {app};
        SET ROLE {app}; CREATE TABLE box (id bigserial, key text DEFAULT 'k',
            topic text DEFAULT 't', type text DEFAULT 'T', payload text DEFAULT '1')
            PARTITION BY RANGE (id);
        GRANT SELECT ON box, box_id_seq TO {owner}",
        database.name(),
        owner = owner.name,
        app = app.name,
    );
    database.psql(&sql).expect("prepared");
    init(&owner.url(), "outbox").await;
    grant(&database, "grant_relay", &relay.name);
    let adopt = "SELECT postrider.adopt_table('box', '{}', false, trust_owner => true)";
    let notices = collect_notices(&owner.url(), adopt).await.concat();
    let who = format!("a member of both {} and {}", app.name, owner.name);
    assert!(notices.contains(&who), "{notices}");
    init(&owner.url(), "box").await;
    let store = open(&relay.url(), "box").await.expect("opened");
    let problem = store.warnings().await.expect("checked").concat();
    assert!(problem.contains(&who), "{problem}");
    database.psql(find_statement(&problem)).expect("repaired");
    assert_eq!(store.warnings().await.expect("checked"), [""; 0]);

    let writes = "CREATE TABLE box_1 PARTITION OF box DEFAULT; INSERT INTO box DEFAULT VALUES;
        DELETE FROM box; INSERT INTO box DEFAULT VALUES; TRUNCATE box";
    app.connect().await.batch_execute(writes).await.expect("the application needs no grant");
    let session = relay.connect().await;
    session.batch_execute("SELECT postrider.tick('box', 0)").await.expect("a tick");
    let read = "SELECT count(id) FROM postrider.box_read(0, 0, 10, 10000)";
    assert_eq!(query_value::<i64>(&session, read).await, 2);

    let next = Role::new(&database, "next");
    let give = format!(
        "REASSIGN OWNED BY {0} TO {1}; GRANT CREATE ON SCHEMA public TO {1}",
        app.name, next.name
    );
    database.psql(&give).expect("given");
    init(&owner.url(), "box").await;
    let add = "CREATE TABLE box_2 PARTITION OF box FOR VALUES FROM (100) TO (200)";
    next.connect().await.batch_execute(add).await.expect("the new owner needs no grant");
}

#[tokio::test(flavor = "multi_thread")]
async fn row_security_hides_no_deleted_row_and_fails_no_statement() {
    let database = create_database(Version::V15).await;
    let owner = Role::new(&database, "owner");
    let sql = format!(
        "GRANT CREATE ON DATABASE {0} TO {1}; GRANT CREATE ON SCHEMA public TO {1}",
        database.name(),
        owner.name
    );
    database.psql(&sql).expect("granted");
    init(&owner.url(), "outbox").await;
    let script = format!(
        r#"{TABLE}; ALTER TABLE box ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
        CREATE POLICY postrider ON box USING (true);
        SELECT postrider.adopt_table('box', '{{"policy": "postrider"}}', true);
        INSERT INTO box DEFAULT VALUES; DELETE FROM box; INSERT INTO box DEFAULT VALUES;
        TRUNCATE box; ALTER POLICY postrider ON box USING (key = 'k');
        INSERT INTO box DEFAULT VALUES; DELETE FROM box"#
    );
    run_cleanly(&owner.url(), &script);
    assert_eq!(database.psql("SELECT count(*) FROM postrider.box_kept").expect("counted"), "3");
    let notices = collect_notices(&owner.url(), "TRUNCATE box").await.concat();
    assert!(notices.contains("may lose the undelivered rows"), "{notices}");
}
