//! `kind = "mysql"`: from the printed script to delivery, repair, upgrade, probe and removal.

use postrider_servers::dumps;
use postrider_servers::mysql::{Database, Version, shared};

use crate::harness::{Home, eventually};

#[test]
#[ignore = "needs: mysql"]
fn the_printed_script_installs_an_outbox_that_a_relay_delivers() {
    let database = shared(Version::V9).expect("a server");
    let sql = |script: &str| database.sql(script).expect("the script runs");
    let home = Home::new();
    let script = home.postrider(&["init", "--sql", "--database", "mariadb"]).expect(0).out;
    let source = format!("[source]\nkind = 'mysql'\nurl = '{}'", database.url());
    home.write("postrider.toml", format!("{source}\n[[sink]]\nkind = 'jsonl'\npath = 'out.jsonl'"));
    home.postrider(&["status"]).expect(3).expect_stderr(&["postrider init"]);
    sql(&script);
    sql("DROP PROCEDURE postrider_append; DROP PROCEDURE postrider_check");
    let report = home.postrider(&["doctor"]).out;
    assert!(report.contains("the procedures cannot be called"), "{report}");
    home.postrider(&["init"]).expect(0);

    let _relay = home.start(&["run"]);
    sql("BEGIN; CALL postrider_append_json('a', 't', 'First', '1');
        CALL postrider_append('a', 't', 'Due', '', NULL, NULL, NULL, NULL, '2020-01-01T00:00:00Z');
        COMMIT");
    let read = || Some(home.read_lines("out.jsonl")).filter(|all| all.lines().count() == 2);
    let all = eventually("both events", read);
    assert!(all.split_once("First").is_some_and(|(_, rest)| rest.contains("Due")), "{all}");
}

fn configure(home: &Home, database: &Database) {
    let url = format!("jdbc:mysql://{}/{}", database.address(), database.name());
    let source = format!("[source]\nkind = 'mysql'\nurl = '{url}'\nuser = 'root'");
    home.write("postrider.toml", format!("{source}\n[[sink]]\nkind = 'jsonl'\npath = 'out.jsonl'"));
}

#[test]
#[ignore = "needs: mysql"]
fn the_printed_upgrade_keeps_the_grants() {
    let released = &dumps::read("b25f9ff", "mysql.dump");
    let database = shared(Version::MariaDb).expect("a server");
    let sql = |script: &str| database.sql(script).expect("the script runs");
    database.restore(released.as_bytes()).expect("restored");
    let name = database.name();
    sql(&format!("CREATE USER {name}; CALL postrider_grant('writer', '{name}', '%')"));
    let grants = || sql(&format!("SELECT routine_name FROM mysql.procs_priv WHERE db = '{name}'"));
    let before = grants();
    let home = Home::new();
    configure(&home, &database);
    home.postrider(&["status"]).expect(1).expect_stderr(&["postrider_records", "postrider init"]);
    sql(&home.postrider(&["init", "--sql", "--from-version", "1"]).expect(0).out);
    assert!(!home.postrider(&["status"]).expect(0).out.contains("mysql.outdated"));
    assert_eq!(grants(), before);
}

#[test]
#[ignore = "needs: mysql"]
fn a_removal_names_the_privileges_that_it_lacks() {
    let database = shared(Version::MariaDb).expect("a server");
    let sql = |script: &str| database.sql(script).expect("the script runs");
    let name = database.name();
    let grant = |rights: &str| sql(&format!("GRANT {rights} ON {name}.* TO {name}"));
    sql(&format!("CREATE USER {name} IDENTIFIED BY 's3cret'"));
    grant("CREATE, CREATE ROUTINE, ALTER ROUTINE, EXECUTE, SELECT, INSERT, UPDATE, DELETE");
    let home = Home::new();
    let url = database.url_as(name, Some("s3cret"));
    let source = format!("[source]\nkind = 'mysql'\nurl = '{url}'");
    home.write("postrider.toml", format!("{source}\n[[sink]]\nkind = 'jsonl'\npath = 'out.jsonl'"));
    home.postrider(&["init"]).expect(0);
    let remove = ["init", "--remove", "--yes"];
    for missing in ["LOCK TABLES", "DROP"] {
        let refused = home.postrider(&remove).expect_stderr(&["DROP, LOCK TABLES"]);
        assert!(!refused.err.contains("CALL postrider_grant"), "{}", refused.err);
        grant(missing);
    }
    home.postrider(&remove).expect(0);
}

#[test]
#[ignore = "needs: mysql"]
fn a_probe_leaves_no_database_and_a_removal_only_the_applications_objects() {
    let database = shared(Version::V9).expect("a server");
    let sql = |script: &str| database.sql(script).expect("the script runs");
    let home = Home::new();
    configure(&home, &database);
    home.postrider(&["probe"]).expect(0);
    assert_eq!(sql(r"SHOW TABLES; SHOW DATABASES LIKE 'pr\_probe\_%'"), "");

    home.postrider(&["init"]).expect(0);
    sql("CREATE TABLE orders (id INT); CREATE TRIGGER placed AFTER INSERT ON orders FOR EACH ROW
            CALL postrider_append_json(NEW.id, 't', 'T', '1');
        INSERT INTO orders VALUES (1)");
    let remove = ["init", "--remove", "--yes", "--force"];
    home.postrider(&remove[..3]).expect_stderr(&["undelivered events"]);
    home.postrider(&remove).expect_stderr(&["trigger \"placed\" depends on"]);
    sql("DROP TRIGGER placed");
    for _ in 0..2 {
        home.postrider(&remove).expect(0);
    }
    let routines = "SELECT 1 FROM information_schema.routines WHERE routine_schema = DATABASE()";
    assert_eq!(sql(&format!("SHOW TABLES; {routines}")), "orders");
}
