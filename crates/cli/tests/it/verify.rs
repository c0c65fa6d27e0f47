//! `verify` on PostgreSQL: rows that were passed over, and ordinary changes.

use postrider_servers::postgres::{Database, Options, Version, shared};
use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{Home, eventually};

const TABLE: &str = "create table ob (id bigserial primary key, key text default 'k',
    topic text default 't', type text default 'T', payload text default '')";
const INSERT: &str = "insert into ob default values";

fn verify(home: &Home, code: i32) -> Value {
    home.postrider(&["verify", "--json"]).expect(code).json()
}

/// Delivers the rows 1, 3 and 4 of an adopted table. Number 2 is rolled back.
fn deliver_with_a_gap(database: &Database, kind: &str, add_columns: bool) -> Home {
    let sql = |sql: &str| database.psql(sql).expect("done");
    let home = Home::new();
    let init = |kind: &str, outbox: &str| {
        let config = format!(
            "[source]\nkind = \"{kind}\"\nurl = \"{}\"\noutbox = \"{outbox}\"\n\
             [[sink]]\nkind = \"jsonl\"\npath = \"events.jsonl\"\nfrom = \"oldest\"\n\
             [admin]\nlisten = \"off\"\n",
            database.url()
        );
        home.write("postrider.toml", config);
        home.postrider(&["init"]).expect(0);
    };
    init("postgres-feed", "outbox");
    sql(&format!("{TABLE}; select postrider.adopt_table('ob', add_columns => {add_columns})"));
    init(kind, "ob");
    for statement in [INSERT, "begin; insert into ob default values; rollback", INSERT, INSERT] {
        sql(statement);
    }
    let relay = home.start(&["run"]);
    let published = "select sum(published) from postrider.checkpoint";
    eventually("all is recorded", || (sql(published) == "3").then_some(()));
    assert_eq!(verify(&home, 0)["consumers"][0]["result"], "balanced");
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
    for statement in [INSERT, "update ob set payload = 'sent'", "vacuum full ob"] {
        sql(statement);
    }
    let status = home.postrider(&["status"]).expect(0).out;
    assert!(status.contains("pending 1, lag unknown"), "the table has no times: {status}");
    let report = verify(&home, 0);
    assert_eq!(report["tableRows"], 4, "{report}");
    assert_eq!(report["consumers"][0]["result"], "balanced", "{report}");
    home
}

#[test]
#[ignore = "needs: postgres"]
fn a_row_that_the_feed_never_shows_is_found() {
    let database = shared(Version::V15).expect("a server");
    let sql = |sql: &str| database.psql(sql).expect("done");
    let home = deliver_with_a_gap(&database, "postgres-feed", true);
    sql("delete from ob where id = 1");
    assert_eq!(verify(&home, 0)["consumers"][0]["result"], "balanced", "the row was kept");
    sql("delete from postrider.ob_kept");
    assert_eq!(verify(&home, 0)["consumers"][0]["result"], "unknown");
    sql("insert into ob (postrider_seq) overriding system value values (2)");
    for _before_and_after_a_tick in 0..2 {
        let out = home.postrider(&["verify"]).expect(1).out;
        assert!(out.contains("does not show 1 of the table's rows"), "{out}");
        sql(INSERT);
    }
    home.postrider(&["verify", "--to", "2001-01-01T00:00:00Z"]).expect(0);
    home.postrider(&["verify", "--from", "2001-01-01T00:00:00Z"]).expect(1);
}

#[test]
#[ignore = "needs: postgres"]
fn a_row_that_appears_behind_a_checkpoint_is_found() {
    let database = shared(Version::V15).expect("a server");
    let home = deliver_with_a_gap(&database, "postgres-feed", false);
    database.psql("insert into ob (id) values (2)").expect("done");
    assert_eq!(verify(&home, 1)["consumers"][0]["result"], "missing");
    let config = std::fs::read_to_string(home.path("postrider.toml")).expect("read");
    home.write("postrider.toml", config.replace("oldest", "now"));
    assert_eq!(verify(&home, 0)["consumers"][0]["result"], "unknown");
}

#[test]
#[ignore = "needs: postgres"]
fn a_row_that_never_was_in_the_log_is_found() {
    let server = Options::new(Version::V15).launch().expect("a server");
    let database = server.create_database().expect("a database");
    let home = deliver_with_a_gap(&database, "postgres-wal", true);
    let attach = "create unlogged table more (like ob including defaults including constraints);
        insert into more (postrider_seq, postrider_xid)
            select 2, postrider_xid from ob where id = 1;
        alter table more inherit ob";
    database.psql(attach).expect("done");
    assert_eq!(verify(&home, 1)["consumers"][0]["result"], "missing");
}
