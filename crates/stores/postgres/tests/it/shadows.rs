//! Functions, operators and types that another role puts on the search path never run.

use std::time::Duration;

use postrider_core::*;
use postrider_servers::pgbouncer::PgBouncer;
use postrider_servers::postgres::Version;
use postrider_store_postgres::{PayloadType, PostgresConfig, PostgresStore, schema_sql};

use crate::connections::query_text;
use crate::rights::ATTEMPTS;
use crate::support::{
    Fixture, builder, consumer, create_database, event, on_both_versions, open_session, p,
    query_value, save_events,
};

on_both_versions! {
    no_shadow_runs_in_any_routine_or_session
    a_routine_compiled_by_its_caller_uses_no_shadow
}

/// Returns all SQL of the schema, and the store's source code with its statements.
fn collect_sources() -> String {
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src")).expect("list src");
    let texts = files.flatten().filter_map(|file| std::fs::read_to_string(file.path()).ok());
    texts.chain([schema_sql(&PostgresConfig::new(""))]).collect()
}

/// Alternates the application's transactions and the store's own statements on one connection.
async fn use_store(fixture: &Fixture) {
    let store = &fixture.store;
    let id = EventId::from_uuid(uuid::Uuid::new_v4());
    let json = ContentType::new("application/json").expect("valid");
    let given = builder("k").id(id).payload(json, "1").build().expect("valid");
    fixture.append(vec![given]).await;
    save_events(store, &[event("k", "2"), event("l", "3")]).await.expect("append all");
    let records = fixture.read_records(&p(0, 1)).await;
    assert_eq!(records.len(), 3);
    let path = query_text(store, "SHOW search_path").await.expect("show");
    assert_eq!(path, "public, pg_catalog", "the application keeps its own path");
    query_text(store, "SELECT pg_catalog.set_config('search_path', 'public, pg_catalog', false)")
        .await
        .expect("set");
    let lease = fixture.acquire(&p(0, 1), "relay").await;
    query_text(store, "SELECT no_such_column").await.expect_err("rolled back");
    let last = &records[2].position;
    store.advance(&lease, &consumer("sink"), last, Tally::default()).await.expect("advance");
    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 100, dry_run: false };
    store.prune(Some(&lease), &policy).await.expect("prune");
    store.warnings().await.expect("warnings");
    store.missing_bounds().await.expect("bounds");
    let batch = DocumentBatch {
        partition_key: "k".into(),
        operations: Vec::new(),
        events: vec![event("k", "4")],
    };
    store.commit(batch).await.expect("commit");
}

async fn no_shadow_runs_in_any_routine_or_session(version: Version) {
    let mut database = create_database(version).await;
    let attacker = open_session(&database.url()).await;
    let words = "CREATE TEMP TABLE word AS SELECT DISTINCT regexp_split_to_table($1, '\\W+')";
    attacker.execute(words, &[&collect_sources()]).await.expect("list the words");
    attacker.batch_execute(include_str!("sql/shadows.sql")).await.expect("create the shadows");
    let bouncer = PgBouncer::start(&database.url(), &[]).expect("a pooler");
    let direct = PostgresConfig::new(database.url());
    let pooled = PostgresConfig::new(bouncer.url(database.name()));
    for config in [pooled.outbox("pooled").payload(PayloadType::Json), direct] {
        let store = PostgresStore::open(config.partitions(1).connections(2)).await.expect("init");
        let fixture = Fixture { database, store };
        use_store(&fixture).await;
        database = fixture.database;
    }
    let client = open_session(&database.url()).await;
    // The owner's own trigger runs inside append, and must not get the writer's path either.
    let audit = "CREATE FUNCTION public.audit() RETURNS trigger LANGUAGE plpgsql
            AS 'DECLARE key text := NEW.key; BEGIN RETURN NEW; END';
        CREATE TRIGGER audit BEFORE INSERT ON postrider.outbox
            FOR EACH ROW EXECUTE FUNCTION public.audit()";
    attacker.batch_execute(audit).await.expect("a trigger");
    // The temporary schema comes first for types, whatever the path says.
    for name in ["text", "json", "uuid", "bytea", "regclass", "xid8"] {
        let sql = format!("CREATE DOMAIN pg_temp.{name} AS public.{name}");
        client.batch_execute(&sql).await.expect("a temporary shadow");
    }
    for call in ["tick()", "read_feed('outbox', 0, NULL)"] {
        client.batch_execute(&format!("SELECT postrider.{call}")).await.expect(call);
    }
    client.batch_execute(ATTEMPTS).await.expect("prepare the attempts");
    client.batch_execute("INSERT INTO player VALUES ('owner', 'none')").await.expect("insert");
    let calls = "SELECT count(*) FILTER (WHERE state = 'DONE0') FROM attempt WHERE verb = 'call'";
    assert!(query_value::<i64>(&client, calls).await > 150);
    let alarm = "SELECT is_called FROM public.alarm";
    assert!(!query_value::<bool>(&attacker, alarm).await, "a shadow ran");
    client.batch_execute("ROLLBACK; SELECT 1 + 1").await.expect_err("the shadows are armed");
    assert!(query_value::<bool>(&attacker, alarm).await);
}

/// `plpgsql_validator` compiles a function under its caller's path, whatever the function pins, and
/// the session keeps the result. The types of variables are resolved then.
async fn a_routine_compiled_by_its_caller_uses_no_shadow(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let adopt = "CREATE TABLE t (id bigserial, key text, topic text, type text, payload text);
        CREATE TABLE u (id bigserial, key text, topic text, type text, payload text);
        SELECT postrider.adopt_table('t', add_columns => false),
            postrider.adopt_table('u', add_columns => true)";
    fixture.database.psql(adopt).expect("adopt");
    let client = fixture.connect().await;
    client.batch_execute(include_str!("sql/shell_types.sql")).await.expect("create the shadows");
    let compile = "SELECT count(plpgsql_validator(p.oid)) FROM pg_catalog.pg_proc AS p
        JOIN pg_catalog.pg_language AS l ON l.oid = p.prolang AND l.lanname = 'plpgsql'
        WHERE p.pronamespace = to_regnamespace('postrider')";
    assert!(query_value::<i64>(&client, compile).await > 50);
    client.batch_execute("DO 'DECLARE a text; BEGIN END'").await.expect_err("they are armed");
}

#[tokio::test]
async fn every_routine_pins_its_path() {
    let fixture = Fixture::new(Version::V15, 1).await;
    let json = PostgresConfig::new(fixture.database.url()).outbox("j").payload(PayloadType::Json);
    PostgresStore::open(json).await.expect("open");
    let client = fixture.connect().await;
    let adopt = "CREATE TABLE t (id bigserial, key text, topic text, type text, payload text);
        SELECT postrider.adopt_table('t', add_columns => false)";
    client.batch_execute(adopt).await.expect("adopt");
    // An SQL-standard body was resolved when it was created.
    let unpinned = "SELECT string_agg(proname, ', ' ORDER BY proname) FROM pg_proc
        WHERE pronamespace = 'postrider'::regnamespace AND prosqlbody IS NULL
            AND 'search_path=pg_catalog, pg_temp' <> ALL (coalesce(proconfig, '{}'))";
    assert_eq!(
        query_value::<String>(&client, unpinned).await,
        "t_row, t_row_id, t_row_seq, t_row_xid"
    );
    // Those must be inlined, so they name the schema of each function instead.
    let shadow = r#"CREATE FUNCTION json_build_object(text, text) RETURNS json RETURN '{}'::json;
        CREATE FUNCTION payload(record) RETURNS text LANGUAGE plpgsql AS 'BEGIN RETURN $1; END';
        SELECT postrider.adopt_table('t', '{"headers": {"columns": {"a": {"value": "b"}}}}');
        INSERT INTO t DEFAULT VALUES"#;
    client.batch_execute(shadow).await.expect("shadow");
    let headers: String = query_value(&client, "SELECT headers FROM postrider.t").await;
    assert_eq!(headers, r#"{"a":"b"}"#);
    client.batch_execute("ALTER TABLE t DROP payload").await.expect("drop");
    client.batch_execute("SELECT payload FROM postrider.t").await.expect_err("no such column");
}

#[tokio::test]
async fn a_shared_schema_keeps_foreign_functions_and_names_who_may_create() {
    let database = create_database(Version::V15).await;
    let squat = "GRANT CREATE ON SCHEMA public TO PUBLIC;
        CREATE FUNCTION uuid7() RETURNS uuid LANGUAGE sql RETURN NULL::uuid";
    database.psql(squat).expect("create");
    let config = PostgresConfig::new(database.url()).schema("public");
    let error = PostgresStore::open(config.clone()).await.expect_err("not replaced");
    assert!(error.chain().contains("public.uuid7() already exists"), "{error:?}");
    database.psql("DROP FUNCTION uuid7").expect("drop");
    let store = PostgresStore::open(config).await.expect("open");
    let warnings = store.missing_bounds().await.expect("look").concat();
    database.psql(&warnings[warnings.find("REVOKE CREATE").expect("a remedy")..]).expect("revoke");
    assert!(!store.missing_bounds().await.expect("look").concat().contains("REVOKE"));
}

#[tokio::test]
async fn a_first_init_refuses_objects_that_another_role_prepared() {
    let database = create_database(Version::V15).await;
    let role = crate::roles::Role::new(&database, "_squatter");
    let name = &role.name;
    // Reading this view would fail with another error.
    let squat = format!(
        "CREATE SCHEMA postrider AUTHORIZATION {name};
         CREATE VIEW public.migration AS SELECT '' AS part, 1 / 0 AS version;
         ALTER VIEW public.migration OWNER TO {name}"
    );
    database.psql(&squat).expect("create");
    for schema in ["postrider", "public"] {
        let config = PostgresConfig::new(database.url()).schema(schema);
        let error = PostgresStore::open(config).await.expect_err("refused");
        assert!(error.chain().contains(&format!("belongs to role {name}")), "{error:?}");
    }
}
