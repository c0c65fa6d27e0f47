//! `kind = "mysql"`: from the printed script to delivery, and the repair of a copy.

use postrider_servers::mysql::{Version, shared};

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
