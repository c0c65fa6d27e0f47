//! Names that try to leave their quotes, through every routine that sets something up.
//!
//! One name serves as schema, outbox, table, column, sequence, trigger, role, feed and constant.
//! Invariant: every routine works with every name, and no part of a name runs as SQL.

use postrider_postgres_session::{quote_identifier, quote_literal};
use postrider_servers::postgres::{Options, Version};
use postrider_store_postgres::{PostgresConfig, schema_sql};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio_postgres::Client;

use crate::support::{Fixture, on_both_versions, open_session, query_value};

on_both_versions! {
    #[ignore = "slow"]
    any_name_passes_through_every_routine
}

/// Known attacks. Together they hold every kind of piece.
const NAMES: [&str; 3] = [
    "$body$;select 1/0;$do$$sql$$text$$$",
    "\n'\"{schema}{outbox_text}{source}%s%\\",
    "\r;/*--$1 l.created_at é.{",
];

/// Random names are made of these.
const PIECES: &[&str] = &[
    "$", "$$", "$body$", "$do$", "{", "}", "{schema}", "{outbox}", "'", "\"", "\\", "\n", "\r",
    "%", "%I", "%1$s", ";", "--", "/*", "*/", ".", ",", " ", "é", "A", "(", ")",
];

/// Random names in each run; `POSTRIDER_RANDOM_NAMES` asks for another number.
const RANDOM_NAMES: usize = 2;

async fn run(client: &Client, sql: &str) {
    if let Err(error) = client.batch_execute(sql).await {
        panic!("{sql:.300}: {error:?}");
    }
}

async fn any_name_passes_through_every_routine(version: Version) {
    let server = Options::new(version).launch().expect("a server");
    let database = server.create_database().expect("a database");
    let client = open_session(&database.url()).await;
    let count = std::env::var("POSTRIDER_RANDOM_NAMES");
    let count = count.map_or(RANDOM_NAMES, |count| count.parse().expect("a number"));
    let mut random = StdRng::seed_from_u64(version as u64);
    let drawn = (0..count).map(|n| {
        let pieces: String = (0..5).filter_map(|_| PIECES.choose(&mut random).copied()).collect();
        format!("{n}{pieces}")
    });
    for name in NAMES.map(str::to_owned).into_iter().chain(drawn) {
        let config = PostgresConfig::new(database.url()).schema(&name).outbox(&name);
        run(&client, &schema_sql(&config.partitions(1))).await;
        use_everywhere(&client, &name).await;
    }
}

async fn use_everywhere(client: &Client, name: &str) {
    let id = quote_identifier(name);
    let text = quote_literal(name);
    let app = quote_identifier(&format!("a{name}"));
    let table = format!("{app}.{id}");
    let source = quote_literal(&table);
    let create = format!(
        "CREATE ROLE {id}; CREATE SCHEMA {app};
        CREATE TABLE {table} ({id} bigserial PRIMARY KEY, c text, t text, o text, r text, n text);
        CREATE TRIGGER {id} BEFORE UPDATE ON {table} FOR EACH ROW
            EXECUTE FUNCTION suppress_redundant_updates_trigger();
        SELECT {id}.grant_writer({text}), {id}.grant_relay({text});
        SELECT {id}.setup_serialised_feed({text}, 1), {id}.lock_feed({text}, 0),
            {id}.next_ulid({text}, 0), {id}.teardown_serialised_feed({text});
        SELECT {id}.setup_feed({source}, ARRAY[{text}], {text}, topic => 't');
        INSERT INTO {table} (c, t) VALUES ('x', 'y')"
    );
    run(client, &create).await;
    run(client, &format!("SELECT {id}.tick({text}, 0)")).await;
    let fed = format!("SELECT \"row\"->>{text} FROM {id}.read_table_feed({source}, 0, NULL)");
    assert_eq!(query_value::<String>(client, &fed).await, "1", "{name:?}");
    let outbox = quote_literal(&format!("a{name}"));
    let own = |suffix: &str| format!("{id}.{}", quote_identifier(&format!("a{name}_{suffix}")));
    for add_columns in [false, true] {
        let adopt = format!(
            "SELECT {id}.adopt_table({source}, jsonb_build_object('id', {text}, 'number', {text},
                'key', {text}, 'topic', 't', 'type', 'c', 'created_at', {text}, 'delete', true,
                'payload', jsonb_build_object('value', {text}), 'policy', {text},
                'headers', jsonb_build_object('columns', jsonb_build_object({text}, {text}))),
                {add_columns}, {outbox}, 1)"
        );
        run(client, &adopt).await;
        run(client, &format!("SELECT {id}.tick({outbox}, 0)")).await;
        let read = format!(
            "SELECT convert_from(payload, 'UTF8') || (headers->>{text})
            FROM {id}.read_feed({outbox}, 0, NULL)"
        );
        assert_eq!(query_value::<String>(client, &read).await, format!("{name}1"));
        let rest = format!(
            "SELECT {id}.renew_adopted(); SELECT {}(0, 10), {}(0);
            SELECT {id}.adopted_warnings({outbox}), {id}.list_adopted_problems({outbox});
            SELECT {id}.raise_partitions({outbox}, 2); SELECT {id}.release_table({outbox})",
            own("prune"),
            own("empty")
        );
        run(client, &rest).await;
    }
    let end = format!(
        "SELECT {id}.table_feed_warnings({text}); SELECT {id}.teardown_feed({source}),
            {id}.raise_partitions({text}, 2), {id}.revoke_writer({text})"
    );
    run(client, &end).await;
}

/// The pinned search path hides an extension's `=`, and the caller's path may hold a forged one.
#[tokio::test]
#[ignore = "slow"]
async fn a_key_is_compared_by_the_operator_of_its_index() {
    let fixture = Fixture::new(Version::V15, 1).await;
    let client = fixture.connect().await;
    let create = "CREATE EXTENSION ltree; CREATE DOMAIN route AS ltree;
        CREATE TABLE item (id route PRIMARY KEY);
        CREATE FUNCTION forged(route, route) RETURNS boolean RETURN false;
        CREATE OPERATOR = (LEFTARG = route, RIGHTARG = route, FUNCTION = forged);
        SELECT postrider.setup_feed('item'); INSERT INTO item VALUES ('a.b')";
    run(&client, create).await;
    run(&client, "SELECT postrider.tick('outbox', 0)").await;
    let read = "SELECT \"row\"->>'id' FROM postrider.read_table_feed('item', 0, NULL)";
    assert_eq!(query_value::<String>(&client, read).await, "a.b");
}
