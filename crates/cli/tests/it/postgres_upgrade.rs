//! `init` on a PostgreSQL schema of version 12.

use postrider_servers::postgres::{Version, shared};

use crate::harness::Home;

const VERSION_12: &str = include_str!("../../../stores/postgres/tests/it/sql/version_12.psql");
/// A trigger of the application on the outbox, and a fed table.
const USES: &str = "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN RETURN NEW; END';
    CREATE TRIGGER note AFTER INSERT ON postrider.outbox FOR EACH ROW EXECUTE FUNCTION note();
    CREATE TABLE orders (id integer PRIMARY KEY); SELECT postrider.setup_feed('orders')";

#[test]
#[ignore = "needs: postgres"]
fn init_upgrades_once_and_the_upgraded_schema_can_be_removed() {
    let database = shared(Version::V15).expect("a server");
    database.psql(&[VERSION_12, USES].concat()).expect("version 12");
    let home = Home::new();
    let config = format!("[source]\nkind = 'postgres-feed'\nurl = '{}'\n", database.url());
    home.write("postrider.toml", config);
    for is_upgraded in [true, false] {
        let shown = home.postrider(&["init"]).expect(0).out;
        assert_eq!(shown.contains("upgraded the tables from version 12"), is_upgraded, "{shown}");
    }

    home.postrider(&["init", "--remove", "--yes", "--force"]).expect(0);
    let is_gone = database.psql("SELECT to_regnamespace('postrider') IS NULL");
    assert_eq!(is_gone.expect("asked").trim(), "t");
}
