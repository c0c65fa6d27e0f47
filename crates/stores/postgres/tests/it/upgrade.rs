//! Upgrading a schema that an earlier version created.

use postrider_servers::postgres::{Database, Version};
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::roles::{Role, grant};
use crate::support::{
    create_database, on_both_versions, open_session, query_value, wait_for_lock_waiter,
    wait_until_true,
};

on_both_versions! {
    an_upgraded_schema_equals_a_new_one_and_refuses_the_old_attacks
}

/// Creates the default outbox at schema version 12.
pub(crate) const VERSION_12: &str = include_str!("sql/version_12.psql");

/// Lists every function and column, and every right on them. The saved setup is left out, because
/// it lists the versions that the schema has had.
const DESCRIBE: &str = "WITH object (name, acl) AS (
        SELECT concat(oid::regprocedure, proowner, md5(pg_get_functiondef(oid))), proacl
        FROM pg_proc WHERE pronamespace = 'postrider'::regnamespace AND proname <> 'saved_setup'
        UNION ALL
        SELECT concat_ws(' ', relname, attname, relowner), relacl || attacl
        FROM pg_class JOIN pg_attribute ON attrelid = oid
        WHERE relnamespace = 'postrider'::regnamespace)
    SELECT name, ARRAY(SELECT a FROM aclexplode(acl) AS a WHERE grantee <> grantor ORDER BY 1)
    FROM object ORDER BY 1";

fn grant_parts(database: &Database, role: &Role<'_>) {
    grant(database, "grant_writer", &role.name);
    grant(database, "grant_relay", &role.name);
}

async fn an_upgraded_schema_equals_a_new_one_and_refuses_the_old_attacks(version: Version) {
    let database = create_database(version).await;
    let owner = Role::new(&database, "_owner");
    let role = Role::new(&database, "_app");
    let create = format!("GRANT CREATE ON DATABASE {} TO {}", database.name(), owner.name);
    database.psql(&create).expect("grant");
    owner.connect().await.batch_execute(VERSION_12).await.expect("the old schema");
    grant_parts(&database, &role);
    let client = role.connect().await;
    let attacks = [
        "SELECT postrider.outbox_claim(ARRAY[gen_random_uuid()])",
        "SELECT postrider.outbox_claim_one(gen_random_uuid(), 'fail')",
        "DELETE FROM postrider.document",
    ];
    client.batch_execute(&attacks.join(";")).await.expect("the attacks work before");
    // Makes a tick due.
    client.batch_execute("SELECT postrider.append('k', 't', 'T', '')").await.expect("append");

    // An old tick stops at its first table, and goes on after the upgrade of that table.
    let gate = open_session(&database.url()).await;
    gate.batch_execute("BEGIN; LOCK postrider.outbox_given").await.expect("lock");
    let watch = open_session(&database.url()).await;
    let old_tick = async {
        wait_for_lock_waiter(&watch).await;
        client.batch_execute("SELECT postrider.outbox_tick(0)").await
    };
    let open_gate = async {
        let waiting = "SELECT count(*) >= 2 FROM pg_stat_activity
            WHERE datname = current_database() AND wait_event_type = 'Lock'";
        wait_until_true(&watch, waiting).await;
        gate.batch_execute("COMMIT").await.expect("commit");
    };
    // By a superuser, and for another outbox than the one that exists.
    let second = PostgresConfig::new(database.url()).outbox("second");
    let upgrade = async { PostgresStore::open(second.clone()).await.expect("upgrade") };
    let (_, ticked, ()) = tokio::join!(upgrade, old_tick, open_gate);
    assert_eq!(ticked.expect_err("outdated").code().map(|code| code.code()), Some("40001"));

    crate::roles::assert_denied(&client, &attacks).await;
    client.batch_execute("SELECT postrider.append('k', 't', 'T', '')").await.expect("append");
    client.batch_execute("SELECT postrider.tick('outbox', 0)").await.expect("tick");
    let read = "SELECT count(id) FROM postrider.outbox_read(0, 0, 10, 10000)";
    assert_eq!(query_value::<i64>(&client, read).await, 2);

    let upgraded = database.psql(DESCRIBE).expect("describe");
    database.psql("DROP SCHEMA postrider CASCADE").expect("drop");
    PostgresStore::open(PostgresConfig::new(owner.url())).await.expect("init");
    PostgresStore::open(second).await.expect("init");
    grant_parts(&database, &role);
    // Writers could emit and insert before, and keep those rights.
    grant(&database, "grant_inserter", &role.name);
    grant(&database, "grant_emitter", &role.name);
    let new = database.psql(DESCRIBE).expect("describe");
    assert_eq!(upgraded.lines().zip(new.lines()).find(|(old, new)| old != new), None);
    assert_eq!(upgraded.len(), new.len());
}
