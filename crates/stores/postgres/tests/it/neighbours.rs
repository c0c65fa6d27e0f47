//! The outbox beside what else a database has: standbys, default privileges, and other tools.

use std::time::Duration;

use postrider_core::{
    Checkpoints, ConsumerName, Feed, PartitionId, Renewal, Retention, RetentionPolicy, Tally,
};
use postrider_servers::postgres::{Options, Version};
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::by_sql::{expect_error, query_column};
use crate::retention::run;
use crate::roles::Role;
use crate::support::{
    Fixture, create_database, event, on_both_versions, open_session, query_value, renew,
    wait_for_answer, wait_for_standby,
};

on_both_versions! {
    default_privileges_allow_only_reading_in_a_new_outbox
    privileges_from_before_stay_until_the_remedy_is_run
    an_upgrade_takes_nothing_from_a_role_with_default_privileges
    every_table_works_under_a_publication_of_all_tables
    a_batch_may_have_extra_members_but_no_misspelt_one
}

/// What the role may use in the schema `public`.
fn list_open_objects(role: &str) -> String {
    format!(
        "SELECT relname::text FROM pg_class, aclexplode(relacl) AS a
            WHERE relnamespace = 'public'::regnamespace AND a.grantee = '{role}'::regrole
        UNION SELECT proname FROM pg_proc
            WHERE pronamespace = 'public'::regnamespace
                AND has_function_privilege('{role}', oid, 'EXECUTE') ORDER BY 1"
    )
}

fn give_by_default(role: &str) -> String {
    ["TABLES", "FUNCTIONS", "SEQUENCES"]
        .map(|kind| format!("ALTER DEFAULT PRIVILEGES GRANT ALL ON {kind} TO {role};"))
        .concat()
}

async fn default_privileges_allow_only_reading_in_a_new_outbox(version: Version) {
    let database = create_database(version).await;
    let anon = Role::new(&database, "anon");
    let owner = open_session(&database.url()).await;
    run(&owner, &give_by_default(&anon.name)).await;
    run(&owner, "CREATE TABLE box (id int8, key text, topic text, type text, payload text)").await;
    let config = PostgresConfig::new(database.url()).schema("public");
    let store = PostgresStore::open(config.clone()).await.expect("open");
    PostgresStore::open(config.outbox("second")).await.expect("open");
    run(&owner, "SELECT adopt_table('box', outbox => 'adopted_box', add_columns => true)").await;
    let beyond_reading = list_open_objects(&anon.name)
        .replace("AND a.grantee", "AND a.privilege_type <> 'SELECT' AND a.grantee");
    let mut open = query_column(&owner, &beyond_reading).await;
    // The application's own table, and the sequence of its added column. Whoever may read an
    // adopted table's view also gets the functions that the view calls.
    let of_the_view = ["guard_column", "restore_unmapped_row"];
    open.retain(|name| !name.starts_with("box") && !of_the_view.contains(&name.as_str()));
    assert_eq!(open, [""; 0]);
    let found = store.missing_bounds().await.expect("look");
    assert!(found.iter().any(|text| text.contains(&anon.name)), "{found:?}");
    let mut dump = std::process::Command::new(version.find_program("pg_dump").expect("installed"));
    let output = dump.arg(database.url_as(&anon.name, None)).output().expect("started");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

async fn privileges_from_before_stay_until_the_remedy_is_run(version: Version) {
    let fixture = Fixture::with(version, |config| config.schema("public")).await;
    let app = Role::new(&fixture.database, "app");
    let name = &app.name;
    let owner = fixture.connect().await;
    let grant = |kind| format!("GRANT ALL ON ALL {kind} IN SCHEMA public TO {name};");
    run(&owner, &(give_by_default(name) + &["TABLES", "FUNCTIONS"].map(grant).concat())).await;
    let config = PostgresConfig::new(fixture.database.url()).schema("public").outbox("second");
    PostgresStore::open(config).await.expect("open");
    run(&app.connect().await, "SELECT second_append('k', 't', 'T', '')").await;

    let found = fixture.store.missing_bounds().await.expect("look");
    let advice = found.iter().find(|text| text.contains("default privileges")).expect("advice");
    run(&owner, &format!("SELECT grant_inbox('{name}')")).await;
    run(&owner, advice.split_once("run ").expect("a remedy").1).await;
    let open = query_column(&owner, &list_open_objects(name)).await;
    let inbox = "first_time inbox inbox_cursor prune_inbox read_inbox_cursor save_inbox_cursor";
    assert_eq!(open.join(" "), inbox);
}

async fn an_upgrade_takes_nothing_from_a_role_with_default_privileges(version: Version) {
    let fixture = Fixture::with(version, |config| config.schema("public")).await;
    let app = Role::new(&fixture.database, "app");
    let name = &app.name;
    let owner = fixture.connect().await;
    run(&owner, &format!("SELECT grant_writer('{name}'); {}", give_by_default(name))).await;
    run(&owner, &format!("GRANT SELECT ON checkpoint TO {name}")).await;
    let mut expected = query_column(&owner, &list_open_objects(name)).await;
    run(&owner, "DROP TABLE relay_record").await;
    run(&owner, "UPDATE migration SET version = 21; UPDATE compatibility SET version = 21").await;
    let config = PostgresConfig::new(fixture.database.url()).schema("public");
    PostgresStore::open(config).await.expect("upgraded");
    // The role may only read the new table, as a dump must.
    expected.push("relay_record".to_owned());
    expected.sort();
    assert_eq!(query_column(&owner, &list_open_objects(name)).await, expected);
    let can_write = format!("SELECT has_table_privilege('{name}', 'relay_record', 'UPDATE')");
    assert!(!query_value::<bool>(&owner, &can_write).await);
}

/// The empty tables that serve as locks are never changed.
async fn every_table_works_under_a_publication_of_all_tables(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let without_identity = "SELECT relname::text FROM pg_class AS c
        WHERE relnamespace = 'postrider'::regnamespace AND relkind = 'r' AND relpersistence = 'p'
            AND relreplident = 'd' AND relname NOT LIKE '%_lock'
            AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary)";
    assert_eq!(query_column(&fixture.connect().await, without_identity).await, [""; 0]);
}

async fn a_batch_may_have_extra_members_but_no_misspelt_one(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let event = r#"{"key":"k","topic":"t","type":"T","base64":"""#;
    let append = |name: &str| {
        format!(r#"SELECT postrider.outbox_append_many('[{event}}}, {event},"{name}":"2099"}}]')"#)
    };
    let client = fixture.connect().await;
    for name in ["notBefore", "not_befor", "Content-Type", "header", "haeders", "ID"] {
        let (code, text) = expect_error(&client, &append(name)).await;
        assert!(code == "22023" && text.contains(&format!("unknown member {name:?}")), "{text}");
    }
    for name in ["created_at", "order_id", "not_billed", "content_quality"] {
        run(&client, &append(name)).await;
    }
    assert_eq!(query_value::<i64>(&client, "SELECT count(*) FROM postrider.outbox").await, 8);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_event_trigger_is_not_taken_for_missing_tables() {
    let database = create_database(Version::V15).await;
    let trigger = "CREATE TABLE ddl_log (tag text);
        CREATE FUNCTION log_ddl() RETURNS event_trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO ddl_log VALUES (tg_tag); END';
        CREATE EVENT TRIGGER log_ddl ON ddl_command_end EXECUTE FUNCTION log_ddl()";
    database.psql(trigger).expect("created");
    let open = || PostgresStore::open(PostgresConfig::new(database.url()));
    let said = open().await.expect_err("the trigger fails").chain();
    assert!(said.contains("event trigger") && said.contains("ddl_log"), "{said}");
    database.psql("ALTER FUNCTION log_ddl SET search_path = public").expect("the remedy");
    open().await.expect("open");
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_reset_a_relay_reads_no_deleted_event() {
    let fixture = Fixture::new(Version::V15, 1).await;
    let partition = PartitionId::numbered(0, 1);
    let lease = fixture.acquire(&partition, "a").await;
    fixture.append(vec![event("k", "1")]).await;
    assert_eq!(fixture.read_records(&partition).await.len(), 1);
    run(&fixture.connect().await, "SELECT postrider.reset_for_tests()").await;
    assert_eq!(renew(&fixture.store, &[&lease]).await.expect("renew"), [Renewal::Lost]);
    assert!(fixture.read_records(&partition).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn retention_waits_for_a_query_on_a_standby_and_only_for_that() {
    let options = Options::new(Version::V15).setting("hot_standby_feedback = on");
    let primary = options.setting("wal_receiver_status_interval = 1").launch().expect("a server");
    let standby = primary.start_standby().expect("a standby");
    let database = primary.create_database().expect("a database");
    let config = PostgresConfig::new(database.url()).partitions(1).tick_interval(Duration::ZERO);
    let fixture = Fixture { store: PostgresStore::open(config).await.expect("open"), database };
    let partition = PartitionId::numbered(0, 1);
    fixture.append(vec![event("k", "1")]).await;
    let head = fixture.store.head(&partition).await.expect("the head");
    let lease = fixture.acquire(&partition, "a").await;
    let consumer = ConsumerName::new("c").expect("valid");
    fixture.store.advance(&lease, &consumer, &head, Tally::default()).await.expect("advance");
    wait_for_standby(&primary, &standby);
    let dump = open_session(&standby.url("postgres", fixture.database.name())).await;
    run(&dump, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM postrider.outbox").await;
    let reports = "SELECT count(coalesce(r.backend_xmin, s.xmin)) FROM pg_stat_replication AS r
        LEFT JOIN pg_replication_slots AS s ON s.active_pid = r.pid";
    wait_for_answer(&primary, reports, "1");

    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 99, dry_run: false };
    assert_eq!(fixture.store.prune(None, &policy).await.expect("prune").events, 0);
    assert!(fixture.store.explain_delay().is_some_and(|delay| !delay.is_overdue));
    let list_warnings = async || fixture.store.warnings().await.expect("warnings").concat();
    assert_eq!(list_warnings().await, "");
    let age = "UPDATE postrider.lease SET expires_at = expires_at - interval '2 minutes'";
    run(&fixture.connect().await, age).await;
    assert_eq!(fixture.store.prune(None, &policy).await.expect("prune").events, 0);
    assert!(fixture.store.explain_delay().is_some_and(|delay| delay.is_overdue));
    assert!(list_warnings().await.contains("keeps waiting for standby \""));
    wait_for_standby(&primary, &standby);
    assert_eq!(query_value::<i64>(&dump, "SELECT count(*) FROM postrider.outbox").await, 1);
    run(&dump, "COMMIT").await;
    assert_eq!(fixture.store.prune(None, &policy).await.expect("prune").events, 1);
    assert_eq!(fixture.store.explain_delay(), None);
    assert_eq!(list_warnings().await, "");
}
