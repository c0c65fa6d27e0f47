//! Who could write before an upgrade still can, and one statement undoes each new protection.

use postrider_servers::postgres::{Database, Version};
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use tokio_postgres::Client;

use crate::roles::{Role, assert_denied, grant};
use crate::support::{
    Fixture, Follower, create_database, on_both_versions, open_session, query_value,
};
use crate::upgrade::VERSION_12;

on_both_versions! {
    whoever_could_insert_still_can
    public_keeps_what_it_needs_to_write
    one_statement_restores_each_use_that_version_12_allowed
    an_allowance_turns_off_one_protection
}

const INSERT: &str = "INSERT INTO postrider.outbox (key, topic, type, headers, payload)
    VALUES ('k', 't', 'T', '{}', '')";
const APPEND: &str = "SELECT postrider.append('k', 't', 'T', '')";
const REPEAT: &str = "SELECT postrider.append('k', 't', 'T', '',
    id => '018f0000-0000-7000-8000-000000000001', on_duplicate => 'ignore')";
const EMIT: &str = "SELECT postrider.emit('k', 't', 'T', '')";

async fn run(client: &Client, sql: &str) {
    client.batch_execute(sql).await.expect(sql);
}

async fn create_version_12(version: Version) -> (Database, Client) {
    let database = create_database(version).await;
    let admin = open_session(&database.url()).await;
    run(&admin, VERSION_12).await;
    (database, admin)
}

async fn init(database: &Database, outbox: &str) -> PostgresStore {
    let options = PostgresConfig::new(database.url()).outbox(outbox);
    PostgresStore::open(options.tick_interval(std::time::Duration::ZERO)).await.expect("init")
}

/// What a plain `INSERT` needs, without a part.
fn grant_by_hand(grantee: &str) -> String {
    format!(
        "GRANT USAGE ON SCHEMA postrider TO {grantee};
        GRANT INSERT (key, topic, type, headers, payload) ON postrider.outbox TO {grantee};
        GRANT SELECT ON postrider.outbox_segment TO {grantee};
        GRANT EXECUTE ON FUNCTION postrider.uuid7, postrider.headers_allowed TO {grantee}"
    )
}

async fn whoever_could_insert_still_can(version: Version) {
    let (database, admin) = create_version_12(version).await;
    let [writer, member, by_hand, late] =
        ["_writer", "_member", "_hand", "_late"].map(|suffix| Role::new(&database, suffix));
    grant(&database, "grant_writer", &writer.name);
    run(&admin, &format!("GRANT {} TO {}", writer.name, member.name)).await;
    run(&admin, &grant_by_hand(&by_hand.name)).await;
    let clients = [writer.connect().await, member.connect().await, by_hand.connect().await];
    let insert_as_all = async || {
        for client in &clients {
            run(client, INSERT).await;
        }
    };
    insert_as_all().await;
    for outbox in ["outbox", "outbox", "second"] {
        init(&database, outbox).await;
        insert_as_all().await;
    }
    run(&clients[0], &INSERT.replace("outbox", "second")).await;
    for (outbox, count) in [("outbox", 12), ("second", 1)] {
        let mut follower = Follower::new(init(&database, outbox).await);
        assert_eq!(follower.read_entries().await.expect("read").len(), count);
    }

    grant(&database, "grant_writer", &late.name);
    assert_denied(&late.connect().await, &[INSERT]).await;
    grant(&database, "revoke_inserter", &writer.name);
    assert_denied(&clients[0], &[INSERT]).await;
    run(&clients[0], APPEND).await;
    grant(&database, "grant_inserter", &writer.name);
    grant(&database, "grant_reader", &writer.name);
    grant(&database, "revoke_writer", &writer.name);
    assert_denied(&clients[0], &[INSERT, APPEND]).await;
}

async fn public_keeps_what_it_needs_to_write(version: Version) {
    let (database, admin) = create_version_12(version).await;
    run(&admin, &grant_by_hand("PUBLIC")).await;
    let more = "GRANT INSERT ON postrider.outbox TO PUBLIC;
        GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA postrider TO PUBLIC";
    run(&admin, more).await;
    let role = Role::new(&database, "_any");
    let client = role.connect().await;
    run(&client, &format!("{INSERT}; {APPEND}")).await;
    for outbox in ["outbox", "second"] {
        init(&database, outbox).await;
        run(&client, &format!("{INSERT}; {APPEND}")).await;
    }
    let elsewhere = APPEND.replace("append", "second_append");
    assert_denied(&client, &[&elsewhere, EMIT, "SELECT postrider.tick()"]).await;
}

async fn one_statement_restores_each_use_that_version_12_allowed(version: Version) {
    let (database, admin) = create_version_12(version).await;
    let [one, two, late] = ["_one", "_two", "_late"].map(|suffix| Role::new(&database, suffix));
    grant(&database, "grant_writer", &one.name);
    grant(&database, "grant_writer", &two.name);
    let setup = format!(
        "CREATE TABLE audit (key text); GRANT INSERT ON audit TO PUBLIC;
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO audit VALUES (NEW.key); RETURN NEW; END';
        CREATE TRIGGER note AFTER INSERT ON postrider.outbox FOR EACH ROW EXECUTE FUNCTION note();
        CREATE TABLE box (id serial PRIMARY KEY, key text, topic text, type text, payload text);
        ALTER TABLE box OWNER TO {};
        SELECT postrider.adopt_table('box', add_columns => false);
        SELECT postrider.setup_feed('box', '{{key}}', payload => 'row')",
        one.name
    );
    run(&admin, &setup).await;
    init(&database, "outbox").await;

    grant(&database, "grant_writer", &late.name);
    let read = "SELECT postrider.read_table_feed('box', 0, NULL)";
    let as_role = |role: &Role<'_>, sql: &str| format!("SET LOCAL ROLE {}; {sql}", role.name);
    let uses = [
        APPEND.to_owned(),
        format!("{}; {}", as_role(&one, REPEAT), as_role(&two, REPEAT)),
        as_role(&late, EMIT),
        as_role(&late, INSERT),
        read.to_owned(),
        "SELECT postrider.adopt_table('box', add_columns => false)".to_owned(),
    ];
    for sql in &uses {
        admin.batch_execute(sql).await.expect_err(sql);
    }
    let problems = "SELECT ARRAY(SELECT postrider.list_adopted_problems('box')
        UNION ALL SELECT postrider.table_feed_warnings('outbox'))";
    let problems: Vec<String> = query_value(&admin, problems).await;
    assert_eq!(problems.len(), 2, "{problems:#?}");
    for problem in &problems {
        run(&admin, &problem[problem.find("SELECT").expect(problem)..]).await;
    }
    let remedies = format!(
        "ALTER FUNCTION note() SET search_path = public, pg_temp;
        SELECT postrider.allow('outbox', 'shared_ids');
        SELECT postrider.grant_emitter('{0}'), postrider.grant_inserter('{0}')",
        late.name
    );
    run(&admin, &remedies).await;
    for sql in &uses {
        run(&admin, sql).await;
    }
    let settings = "SELECT concat(key_columns, payload) FROM postrider.table_feed";
    assert_eq!(query_value::<String>(&admin, settings).await, "{key}row");
    run(&admin, "DROP TABLE box CASCADE").await;
}

async fn an_allowance_turns_off_one_protection(version: Version) {
    let fixture = Fixture::new(version, 8).await;
    let admin = fixture.connect().await;
    let role = Role::new(&fixture.database, "_writer");
    grant(&fixture.database, "grant_writer", &role.name);
    let writer = role.connect().await;
    run(&admin, REPEAT).await;
    let observe = async || {
        let is_ignored = writer.batch_execute(REPEAT).await.is_ok();
        run(&writer, "BEGIN; SELECT postrider.outbox_lock_all()").await;
        let limit: String = query_value(&writer, "SHOW idle_in_transaction_session_timeout").await;
        run(&writer, "COMMIT").await;
        (is_ignored, limit == "0")
    };
    assert_eq!(observe().await, (false, false));
    for (arguments, expected) in [
        ("'shared_ids'", (true, false)),
        ("'idle_writers'", (true, true)),
        ("'shared_ids', false", (false, true)),
    ] {
        run(&admin, &format!("SELECT postrider.allow('outbox', {arguments})")).await;
        assert_eq!(observe().await, expected, "{arguments}");
    }
    assert_eq!(query_value::<i64>(&admin, "SELECT count(*) FROM postrider.outbox").await, 1);
    assert_denied(&writer, &["SELECT postrider.allow('outbox', 'shared_ids')"]).await;
    let unknown = admin.batch_execute("SELECT postrider.allow('outbox', 'all')").await;
    assert_eq!(unknown.expect_err("refused").code().map(|code| code.code()), Some("22023"));
    let oldest = "SELECT compatible_from FROM postrider.compatibility";
    assert_eq!(query_value::<i32>(&admin, oldest).await, 23);
}
