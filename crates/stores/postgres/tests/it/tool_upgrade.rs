//! An upgrade inside a migration tool's transaction, beside writers.

use postrider_adapter::Migration;
use postrider_core::LaterEvents;
use postrider_servers::dumps;
use postrider_servers::postgres::Version;
use postrider_store_postgres::PostgresConfig;
use postrider_store_postgres::kind::format_tool_script;

use crate::roles::{Role, grant};
use crate::support::{create_database, open_session};

/// The release whose schema has version 19.
pub(crate) const VERSION_19: &str = "1516d68";

const IS_FINISHED: &str = "SELECT count(*) FROM pg_trigger, pg_attrdef
    WHERE tgrelid = 'postrider.outbox'::regclass AND adrelid = tgrelid
        AND pg_get_expr(adbin, adrelid) LIKE 'COALESCE%'";

#[tokio::test]
async fn no_append_waits_for_the_tools_commit_and_a_relay_finishes_the_upgrade() {
    let database = create_database(Version::V15).await;
    database.psql(&dumps::read_postgres(VERSION_19)).expect("restored");
    let relay = Role::new(&database, "_relay");
    grant(&database, "grant_relay", &relay.name);
    let migration = Migration { from: 19, statements: &[] };
    let script = format_tool_script(&PostgresConfig::new(""), migration).expect("a script");
    let tool = open_session(&database.url()).await;
    tool.batch_execute(&format!("BEGIN; {script}")).await.expect("upgraded");
    let append = "SET lock_timeout = '1s';
        SELECT postrider.append('k', 't', 'T', '', id => gen_random_uuid())";
    database.psql(append).expect("it does not wait");
    tool.batch_execute("COMMIT").await.expect("committed");

    let store = crate::copies::open(&relay.url(), "outbox").await.expect("opened");
    assert_eq!(database.psql(IS_FINISHED).expect("read"), "0");
    store.move_due(1).await.expect("a relay's round");
    assert_eq!(database.psql(IS_FINISHED).expect("read"), "1");
}
