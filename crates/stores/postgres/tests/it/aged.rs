//! An installation whose rows are frozen, and over 2^31 transactions old.

use postrider_servers::postgres::{Options, Version};
use postrider_store_postgres::{PostgresConfig, PostgresStore};

#[tokio::test(flavor = "multi_thread")]
async fn frozen_rows_never_count_as_new() {
    let server = Options::new(Version::V15).launch().expect("a server");
    let run = |sql: &str| server.psql("postgres", sql).expect(sql);
    let config = PostgresConfig::new(server.url("postgres", "postgres"));
    run("CREATE ROLE app; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO app;
        CREATE TABLE box (id bigserial, key text, topic text, type text, payload text);
        CREATE INDEX ON box (id); CREATE TABLE later_box (LIKE box);
        INSERT INTO box VALUES (DEFAULT, 'k', 't', 'T', '')");
    drop(PostgresStore::open(config.clone()).await.expect("installed"));
    run("GRANT INSERT ON postrider.inbox TO app;
        SELECT postrider.adopt_table('box', '{\"id\": \"key\", \"number\": \"id\"}', false)");
    let old_xid = run("SELECT xmin FROM box");
    server.age_to(2_200_000_000).expect("aged");

    PostgresStore::open(config.outbox("second")).await.expect("installed");
    run("SELECT postrider.adopt_table('later_box', add_columns => true)");
    let may_insert =
        |table| run(&format!("SELECT has_table_privilege('app', '{table}', 'INSERT')"));
    assert_eq!(may_insert("postrider.inbox"), "t", "the owner's grant stays");
    for table in ["postrider.second", "postrider.later_box_tick"] {
        assert_eq!(may_insert(table), "f", "default privileges on {table} go");
    }

    assert_eq!(run("SELECT postrider.widen_xid(xmin) FROM box"), old_xid);
    run("INSERT INTO box VALUES (1, 'reuses the number', 't', 'T', '')");
    let last =
        "SELECT id = md5('reuses the number')::uuid FROM postrider.find_last_row('box', 0, 9)";
    assert_eq!(run(last), "t");
    let own = "BEGIN; INSERT INTO box (id) VALUES (2);
        SAVEPOINT s; INSERT INTO box (id) VALUES (3); RELEASE s;
        SELECT id FROM box WHERE postrider.is_own_version(xmin) ORDER BY id";
    assert_eq!(run(own), "2\n3");
}
