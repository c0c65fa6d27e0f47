//! Least privilege: each part does its work, and is refused what is not its own.

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_app::Outbox;
use postrider_core::*;
use postrider_servers::postgres::{Database, Version};
use postrider_store_postgres::{PostgresConfig, PostgresStore, SchemaOnOpen, schema_sql};
use tokio_postgres::Client;

use crate::support::{Fixture, create_database, event, on_both_versions, open_session, p};

on_both_versions! {
    a_writer_appends_and_does_nothing_else
    a_writer_cannot_suppress_the_event_of_another
    a_reader_follows_and_writes_nothing
    a_relay_does_its_work_and_alters_nothing
    a_grant_covers_what_comes_later_and_can_be_taken_back
    a_new_role_inherits_nothing_from_a_dropped_one
    any_name_will_do
    others_routines_in_the_schema_keep_their_grants
}

/// A role of its own for one database; dropped with this value, before the database.
pub(crate) struct Role<'a> {
    database: &'a Database,
    pub(crate) name: String,
}

impl<'a> Role<'a> {
    pub(crate) fn new(database: &'a Database, suffix: &str) -> Self {
        let name = format!("{}{suffix}", database.name());
        database.psql(&format!("CREATE ROLE {} LOGIN", quote_identifier(&name))).expect("a role");
        Self { database, name }
    }

    pub(crate) async fn connect(&self) -> Client {
        open_session(&self.url()).await
    }

    pub(crate) fn url(&self) -> String {
        let name: String = self.name.bytes().map(|byte| format!("%{byte:02X}")).collect();
        self.database.url_as(&name, None)
    }
}

impl Drop for Role<'_> {
    fn drop(&mut self) {
        let name = quote_identifier(&self.name);
        let _ = self.database.psql(&format!("DROP OWNED BY {name}; DROP ROLE {name}"));
    }
}

fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

pub(crate) fn grant(database: &Database, call: &str, role: &str) {
    let role = role.replace('\'', "''");
    database.psql(&format!("SELECT postrider.{call}('{role}')")).expect("granted");
}

/// Every statement is refused for want of a privilege, and for nothing else.
pub(crate) async fn assert_denied(client: &Client, statements: &[&str]) {
    for sql in statements {
        let error = client.batch_execute(sql).await.map_or_else(|e| e, |()| panic!("done: {sql}"));
        let code = error.code().map(|code| code.code().to_owned());
        assert_eq!(code.as_deref(), Some("42501"), "{sql}: {error:?}");
    }
}

const ALTERS: &[&str] = &[
    "CREATE TABLE postrider.mine (a integer)",
    "CREATE FUNCTION postrider.mine() RETURNS integer LANGUAGE sql RETURN 1",
    "ALTER TABLE postrider.outbox ADD COLUMN mine integer",
    "ALTER SEQUENCE postrider.outbox_seq CACHE 32",
    "DROP TABLE postrider.outbox",
    "TRUNCATE postrider.outbox",
    "TRUNCATE postrider.outbox_s0",
    "CREATE INDEX ON postrider.outbox (key)",
    "DROP SCHEMA postrider CASCADE",
    "SELECT setval('postrider.outbox_segment', 3)",
    "SELECT nextval('postrider.outbox_segment')",
    "SELECT setval('postrider.outbox_seq', 1)",
    "SELECT nextval('postrider.outbox_seq')",
    "SELECT postrider.grant_relay(current_user)",
    "SELECT postrider.apply_grants()",
    "INSERT INTO postrider.role_grant VALUES (current_user, 'relay', false)",
    "SELECT postrider.outbox_raise(16)",
    "DELETE FROM postrider.outbox",
    "UPDATE postrider.outbox SET topic = 't'",
    "DELETE FROM postrider.outbox_tick",
    "UPDATE postrider.feed SET payload = 'json'",
];

async fn a_new_role_inherits_nothing_from_a_dropped_one(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let old = Role::new(&fixture.database, "_reused");
    grant(&fixture.database, "grant_reader", &old.name);
    drop(old);
    let new = Role::new(&fixture.database, "_reused");
    grant(&fixture.database, "grant_writer", &new.name);
    assert_denied(&new.connect().await, &["SELECT FROM postrider.outbox"]).await;
}

async fn a_writer_appends_and_does_nothing_else(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let role = Role::new(&fixture.database, "_writer");
    let mut client = role.connect().await;
    assert_denied(&client, &["SELECT postrider.append('k', 't', 'T', 'x')"]).await;
    grant(&fixture.database, "grant_writer", &role.name);
    grant(&fixture.database, "grant_writer", &role.name);
    client.batch_execute("SELECT postrider.append('k', 't', 'T', '0')").await.expect("append");
    let bare =
        "INSERT INTO postrider.outbox (key, topic, type, payload) VALUES ('k', 't', 'T', '1')";
    assert_denied(&client, &[bare]).await;
    let tx = client.transaction().await.expect("begin");
    let outbox = Outbox::new();
    let id = EventId::from_uuid(uuid::Uuid::from_u128(1));
    let given = crate::support::builder("k").id(id).build().expect("valid");
    outbox.append(&tx, &[event("k", "2")]).await.expect("append");
    outbox.append(&tx, &[given, event("l", "4")]).await.expect("append");
    let many: Vec<_> = (0..1_200).map(|n| event(&format!("k{n}"), "x")).collect();
    outbox.append(&tx, &many).await.expect("append many");
    tx.commit().await.expect("commit");
    assert_eq!(fixture.read_records(&p(0, 1)).await.len(), 1_204);
    let values = "VALUES ('k', 't', 'T', ''";
    let columns = "INSERT INTO postrider.outbox (key, topic, type, payload";
    let own = [
        format!("{columns}, xid) {values}, '1')"),
        format!("{columns}, segment) {values}, 3)"),
        format!("{columns}, seq) OVERRIDING SYSTEM VALUE {values}, 1)"),
        format!("{columns}, created_at) {values}, 'infinity')"),
        format!("{columns}) {values}) RETURNING seq"),
        format!("{} {values})", columns.replace("outbox (", "outbox_s0 (") + ")"),
    ];
    assert_denied(&client, &own.each_ref().map(String::as_str)).await;
    assert_denied(&client, ALTERS).await;
    assert_denied(
        &client,
        &[
            "SELECT * FROM postrider.outbox",
            "SELECT count(*) FROM postrider.outbox_s0",
            "SELECT * FROM postrider.outbox_tick",
            "SELECT * FROM postrider.outbox_given",
            "INSERT INTO postrider.outbox_given (id) VALUES (gen_random_uuid())",
            "SELECT * FROM postrider.outbox_read(0, 0, 10, 1000)",
            "SELECT * FROM postrider.read_feed('outbox', 0, NULL, 10)",
            "SELECT * FROM postrider.outbox_tick()",
            "SELECT * FROM postrider.tick()",
            "SELECT * FROM postrider.outbox_prune(0, 1)",
            "SELECT * FROM postrider.dead_letter",
            "SELECT * FROM postrider.checkpoint",
            "SELECT * FROM postrider.document",
            "INSERT INTO postrider.inbox (consumer, id) VALUES ('c', gen_random_uuid())",
        ],
    )
    .await;
}

async fn a_writer_cannot_suppress_the_event_of_another(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let roles = ["_first", "_second"].map(|suffix| Role::new(&fixture.database, suffix));
    for role in &roles {
        grant(&fixture.database, "grant_writer", &role.name);
    }
    let first = roles[0].connect().await;
    let second = roles[1].connect().await;
    // The last two pass a chosen id off as a fresh one.
    for call in [
        "append('k', 't', 'T', '', id => 'ID', on_duplicate => 'ignore')",
        "outbox_append_one('ID', false, 'k', 't', 'T', 'c', NULL, '', 'ignore')",
        "outbox_append_all('{ID}', '{f}', '{k}', '{t}', '{T}', NULL, NULL, '{x}', 'ignore')",
    ] {
        let id = uuid::Uuid::new_v4().to_string();
        assert_denied(&first, &[&format!("SELECT postrider.outbox_claim('{{{id}}}')")]).await;
        let sql = format!("SELECT postrider.{}", call.replace("ID", &id));
        first.batch_execute(&sql).await.expect("append");
        first.batch_execute(&sql).await.expect("its own repetition is ignored");
        let error = second.batch_execute(&sql).await.expect_err("not ignored");
        assert!(format!("{error:?}").contains("by another role"), "{error:?}");
    }
    assert_eq!(fixture.read_records(&p(0, 1)).await.len(), 3);
}

async fn a_reader_follows_and_writes_nothing(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let role = Role::new(&fixture.database, "_reader");
    grant(&fixture.database, "grant_reader", &role.name);
    fixture.append(vec![event("k", "1")]).await;
    let client = role.connect().await;
    for sql in [
        "SELECT * FROM postrider.tick()",
        "SELECT * FROM postrider.read_feed('outbox', 0, NULL, 10)",
        "SELECT * FROM postrider.outboxes()",
        "SELECT * FROM postrider.partitions()",
        "SELECT postrider.head()",
        "SELECT postrider.position_at('outbox', now() - interval '1 second')",
        "SELECT * FROM postrider.outbox",
    ] {
        client.batch_execute(sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
    }
    let options = PostgresConfig::new(role.url()).on_open(SchemaOnOpen::Require);
    let store = PostgresStore::open(options).await.expect("open");
    let page = Feed::read(&store, &p(0, 1), &Position::START, crate::support::LIMIT).await;
    assert_eq!(page.expect("read").entries.len(), 1);
    assert_denied(&client, ALTERS).await;
    assert_denied(
        &client,
        &[
            "SELECT postrider.append('k', 't', 'T', 'x')",
            "SELECT postrider.outbox_claim('{}')",
            "SELECT postrider.outbox_lock_all()",
            "INSERT INTO postrider.outbox (key, topic, type, payload) VALUES ('k', 't', 'T', '')",
            "INSERT INTO postrider.outbox_tick SELECT * FROM postrider.outbox_tick",
            "DELETE FROM postrider.checkpoint",
            "SELECT * FROM postrider.lease",
            "SELECT * FROM postrider.outbox_prune(0, 1)",
            "SELECT postrider.outbox_rotate(0)",
            "SELECT * FROM postrider.document",
        ],
    )
    .await;
}

async fn a_relay_does_its_work_and_alters_nothing(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let role = Role::new(&fixture.database, "_relay");
    grant(&fixture.database, "grant_relay", &role.name);
    fixture.append(vec![event("k", "1"), event("k", "2")]).await;
    let options = PostgresConfig::new(role.url())
        .on_open(SchemaOnOpen::Require)
        .tick_interval(Duration::ZERO);
    let store = PostgresStore::open(options).await.expect("open");
    let relay = Fixture { database: create_database(version).await, store };
    let records = relay.read_records(&p(0, 1)).await;
    assert_eq!(records.len(), 2);
    let lease = relay.acquire(&p(0, 1), "relay").await;
    let sink = crate::support::consumer("sink");
    let store = &relay.store;
    let last = records[1].position.clone();
    let letter = NewDeadLetter {
        entry: Entry::Record(records[0].clone()),
        state: DeadLetterState::Parked,
        reason: "refused".to_owned(),
        attempts: 1,
        log: AttemptLog::default(),
    };
    store.park(&lease, &sink, &[letter]).await.expect("park");
    store.advance(&lease, &sink, &last, Tally::default()).await.expect("advance");
    let documents = "INSERT INTO postrider.document
            (partition_key, id, type, data, ttl, deleted, version, written_at)
        SELECT 'p', ttl, 't', '', ttl, false, 1, now() - interval '1 minute'
        FROM unnest('{-1, 1, 3600, 9000000000000000000}'::bigint[]) AS ttl";
    fixture.database.psql(documents).expect("insert");
    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 100, dry_run: false };
    store.prune(Some(&lease), &policy).await.expect("prune");
    store.prune(None, &policy).await.expect("prune");
    let kept = fixture.database.psql("SELECT array_agg(ttl ORDER BY ttl) FROM postrider.document");
    assert_eq!(kept.expect("a query").trim(), "{-1,3600,9000000000000000000}");
    store.release(&lease).await.expect("release");
    let client = role.connect().await;
    assert_denied(&client, ALTERS).await;
    assert_denied(
        &client,
        &[
            "SELECT postrider.append('k', 't', 'T', 'x')",
            "INSERT INTO postrider.outbox (key, topic, type, payload) VALUES ('k', 't', 'T', '')",
            "INSERT INTO postrider.outbox_tick SELECT * FROM postrider.outbox_tick",
            "DELETE FROM postrider.outbox_given",
            "DELETE FROM postrider.document",
            "SELECT * FROM postrider.document",
        ],
    )
    .await;
}

async fn a_grant_covers_what_comes_later_and_can_be_taken_back(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let role = Role::new(&fixture.database, "_later");
    grant(&fixture.database, "grant_writer", &role.name);
    grant(&fixture.database, "grant_reader", &role.name);
    let options = PostgresConfig::new(fixture.database.url()).outbox("Orders; new");
    PostgresStore::open(options).await.expect("open");
    let client = role.connect().await;
    let append = "SELECT postrider.\"Orders; new_append\"('k', 't', 'T', 'x')";
    client.batch_execute(append).await.expect("append");
    client.batch_execute("SELECT * FROM postrider.\"Orders; new\"").await.expect("read");
    // Taking one part back leaves the other.
    grant(&fixture.database, "revoke_writer", &role.name);
    grant(&fixture.database, "revoke_writer", &role.name);
    assert_denied(&client, &[append, "SELECT postrider.append('k', 't', 'T', 'x')"]).await;
    client.batch_execute("SELECT * FROM postrider.\"Orders; new\"").await.expect("read");
    grant(&fixture.database, "revoke_reader", &role.name);
    assert_denied(&client, &["SELECT * FROM postrider.outbox"]).await;
    let open = fixture.database.psql(
        "SELECT p.oid::regprocedure FROM pg_proc p WHERE p.pronamespace = 'postrider'::regnamespace
         AND has_function_privilege('public', p.oid, 'EXECUTE')",
    );
    assert_eq!(open.expect("a query"), "", "PUBLIC may call nothing");
    let loose = fixture.database.psql(
        "SELECT p.oid::regprocedure FROM pg_proc p WHERE p.pronamespace = 'postrider'::regnamespace
         AND p.prosecdef AND NOT coalesce(
            p.proconfig::text LIKE '%search_path=pg_catalog, pg_temp%', false)",
    );
    assert_eq!(loose.expect("a query"), "", "whoever acts as the owner has a fixed search_path");
    let missing = fixture.database.psql("SELECT postrider.grant_writer('nobody of that name')");
    assert!(missing.map_or_else(|e| e.to_string(), |_| String::new()).contains("there is no role"));
}

/// Every routine of schema public, with its rights as the catalogue has them.
fn list_routines(database: &Database) -> BTreeMap<String, String> {
    let sql = "SELECT p.oid::regprocedure || E'\\t' || coalesce(p.proacl::text, 'default') || ' '
            || has_function_privilege('public', p.oid, 'EXECUTE')
        FROM pg_proc p WHERE p.pronamespace = 'public'::regnamespace";
    let rows = database.psql(sql).expect("a query");
    rows.lines().filter_map(|row| row.split_once('\t')).map(|(a, b)| (a.into(), b.into())).collect()
}

/// The application keeps its routines in the same schema, of the same names even.
async fn others_routines_in_the_schema_keep_their_grants(version: Version) {
    let database = create_database(version).await;
    let app = Role::new(&database, "_app");
    let other = Role::new(&database, "_other");
    let app_name = quote_identifier(&app.name);
    let other_name = quote_identifier(&other.name);
    let made = format!(
        "GRANT CREATE ON SCHEMA public TO {other_name}; GRANT USAGE ON SCHEMA public TO {app_name};
         CREATE FUNCTION digest(text) RETURNS text LANGUAGE sql AS 'SELECT $1';
         CREATE FUNCTION head(integer) RETURNS integer LANGUAGE sql AS 'SELECT $1';
         REVOKE ALL ON FUNCTION head(integer) FROM PUBLIC;
         GRANT EXECUTE ON FUNCTION head(integer) TO {app_name};
         CREATE FUNCTION append(integer) RETURNS integer LANGUAGE sql AS 'SELECT $1';
         CREATE FUNCTION box_read(text) RETURNS text LANGUAGE sql AS 'SELECT $1';
         CREATE PROCEDURE tick(integer) LANGUAGE sql AS 'SELECT $1';
         CREATE AGGREGATE partitions(integer) (SFUNC = int4pl, STYPE = integer);
         CREATE TABLE item (id integer PRIMARY KEY);
         CREATE TABLE outboxevent (id uuid, aggregatetype text, aggregateid text, type text,
             payload text);
         SET ROLE {other_name};
         CREATE FUNCTION uuid7(integer) RETURNS integer LANGUAGE sql AS 'SELECT $1';
         REVOKE ALL ON FUNCTION uuid7(integer) FROM PUBLIC"
    );
    database.psql(&made).expect("the application's own");
    let foreign = list_routines(&database);
    assert_eq!(foreign.len(), 7);
    let options = |outbox: &str| {
        PostgresConfig::new(database.url()).schema("public").outbox(outbox).partitions(1)
    };
    let name = app.name.replace('\'', "''");
    let all = |call: &str| {
        let parts = ["writer", "reader", "relay", "documents", "inbox"];
        parts.map(|part| format!("SELECT {call}_{part}('{name}')")).join(";")
    };
    let steps = [
        None,
        Some("SELECT adopt_table('outboxevent', add_columns => true, outbox => 'box')".to_owned()),
        Some("SELECT setup_feed('item')".to_owned()),
        Some(all("grant")),
        Some(
            "SELECT adopt_table('outboxevent', add_columns => true, outbox => 'box',
            mapping => '{\"topic\": {\"value\": \"t\"}}')"
                .to_owned(),
        ),
        Some(all("revoke")),
        Some("SELECT release_table('box')".to_owned()),
    ];
    let mut most = 0;
    for step in steps {
        match &step {
            None => {
                PostgresStore::open(options("outbox")).await.expect("init");
                PostgresStore::open(options("orders")).await.expect("another outbox");
            }
            Some(sql) => drop(database.psql(sql).expect(sql)),
        }
        let now = list_routines(&database);
        for (routine, rights) in &foreign {
            assert_eq!(now.get(routine), Some(rights), "{routine} after {step:?}");
        }
        let own: Vec<_> = now.iter().filter(|(name, _)| !foreign.contains_key(*name)).collect();
        for (routine, rights) in &own {
            assert!(rights.ends_with(" false"), "PUBLIC may call {routine} after {step:?}");
        }
        most = most.max(own.len());
        let known = database.psql("SELECT count(*) FROM routine").expect("a query");
        assert_eq!(known.trim(), own.len().to_string(), "all of ours are known as ours");
    }
    assert!(most > 100, "init makes {most}");
    let usage = "SELECT count(*) FROM pg_namespace AS n, aclexplode(n.nspacl) AS a
        WHERE n.nspname = 'public' AND a.grantee::regrole::text";
    let let_in = |name: &str| {
        let sql = format!("{usage} = quote_ident('{}')", name.replace('\'', "''"));
        database.psql(&sql).expect("a query").trim() == "1"
    };
    assert!(let_in(&app.name), "whom the application let in stays in");
    let own = Role::new(&database, "_own");
    for (call, stays) in [
        ("grant_writer", true),
        ("grant_inbox", true),
        ("revoke_writer", true),
        ("revoke_inbox", false),
    ] {
        database.psql(&format!("SELECT {call}('{}')", own.name)).expect(call);
        assert_eq!(let_in(&own.name), stays, "whom Postrider let in, after {call}");
    }
    // The table's own name is taken here, by the table.
    let taken = database.psql("SELECT adopt_table('outboxevent', add_columns => true)");
    let text = taken.map_or_else(|error| error.to_string(), |_| String::new());
    assert!(text.contains("outbox => 'another_name'"), "{text}");
}

async fn any_name_will_do(version: Version) {
    let database = create_database(version).await;
    for (n, (schema, outbox, suffix)) in [
        ("post\"rider; drop", "out'box\\", "; drop role \"x\" --"),
        ("Großes Schema", "Bestellungen €", " 'Ünï' $1"),
        ("a.b", "%I%s {schema}", "{}%s"),
        ("select", "table", "A b"),
        ("pos$t", "o u t b o x", "."),
    ]
    .into_iter()
    .enumerate()
    {
        let role = Role::new(&database, suffix);
        let options = |url: String| PostgresConfig::new(url).schema(schema).outbox(outbox);
        let own = options(database.url()).partitions(1);
        match n % 2 {
            0 => drop(PostgresStore::open(own.clone()).await.expect("open")),
            _ => drop(database.psql(&schema_sql(&own)).expect("the SQL is valid")),
        }
        let owner = open_session(&database.url()).await;
        for part in ["writer", "relay"] {
            let call = format!("SELECT {}.grant_{part}($1)", quote_identifier(schema));
            owner.query(&call, &[&role.name]).await.expect("granted");
        }
        let mut client = role.connect().await;
        let tx = client.transaction().await.expect("begin");
        let handle = Outbox::new().schema(schema).name(outbox);
        handle.append(&tx, &[event("k", "1"), event("k", "2")]).await.expect("append");
        tx.commit().await.expect("commit");
        let sql = "('k', 'orders', 'OrderPlaced', '3')";
        let append = format!(
            "{}.{}",
            quote_identifier(schema),
            quote_identifier(&format!("{outbox}_append"))
        );
        client.batch_execute(&format!("SELECT {append}{sql}")).await.expect("append by SQL");
        let store = PostgresStore::open(options(role.url()).on_open(SchemaOnOpen::Require)).await;
        let store = store.expect("open as the role");
        let page = Feed::read(&store, &p(0, 1), &Position::START, crate::support::LIMIT).await;
        assert_eq!(page.expect("read").entries.len(), 3, "{schema} {outbox}");
        let forbidden =
            format!("DROP TABLE {}.{}", quote_identifier(schema), quote_identifier(outbox));
        assert_denied(&client, &[&forbidden]).await;
    }
}
