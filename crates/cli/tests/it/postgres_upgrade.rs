//! `init` on a PostgreSQL schema of version 12.

use postrider_servers::postgres::{Version, shared};

use crate::harness::Home;

const VERSION_12: &str = include_str!("../../../stores/postgres/tests/it/sql/version_12.psql");
/// A trigger of the application on the outbox, and a fed table.
const USES: &str = "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN RETURN NEW; END';
    CREATE TRIGGER note AFTER INSERT ON postrider.outbox FOR EACH ROW EXECUTE FUNCTION note();
    CREATE TABLE orders (id integer PRIMARY KEY); SELECT postrider.setup_feed('orders')";
const REMEDY: &str = "ALTER FUNCTION public.note() SET search_path = public, pg_temp";

#[test]
#[ignore = "needs: postgres"]
fn init_names_what_needs_a_statement_once_and_the_upgraded_schema_can_be_removed() {
    for is_json in [false, true] {
        let database = shared(Version::V15).expect("a server");
        database.psql(&[VERSION_12, USES].concat()).expect("version 12");
        let home = Home::new();
        let config = format!("[source]\nkind = 'postgres-feed'\nurl = '{}'\n", database.url());
        home.write("postrider.toml", config);
        let args: &[&str] = if is_json { &["init", "--json"] } else { &["init"] };
        let mut shown = home.postrider(args).expect(0).out;
        if is_json {
            let json: serde_json::Value = serde_json::from_str(&shown).expect("JSON");
            shown = json["warnings"].to_string();
        }
        assert!(shown.contains(REMEDY), "{shown}");
        assert!(!home.postrider(args).expect(0).out.contains(REMEDY));

        home.postrider(&["init", "--remove", "--yes", "--force"]).expect(0);
        let is_gone = database.psql("SELECT to_regnamespace('postrider') IS NULL");
        assert_eq!(is_gone.expect("asked").trim(), "t");
    }
}
