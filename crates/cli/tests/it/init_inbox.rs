//! `init --sql --inbox`: a short script, whose rows and rights a later `init` keeps.

use postrider_servers::postgres::{Options, Version, shared};
use postrider_store_sqlite::rusqlite::Connection;

use crate::harness::Home;

const ID: &str = "01020304-0506-4708-890a-0b0c0d0e0f01";

fn print(database: &str, flags: &[&str]) -> String {
    let words = [&["init", "--sql", "--database", database], flags].concat();
    Home::new().postrider(&words).expect(0).out
}

fn print_inbox(database: &str) -> String {
    let script = print(database, &["--inbox"]);
    assert!(script.lines().count() <= 200, "{} lines", script.lines().count());
    script
}

fn run_init(kind: &str, url: &str) {
    let home = Home::new();
    home.write("postrider.toml", format!("[source]\nkind = '{kind}'\nurl = '{url}'\n"));
    home.postrider(&["init"]).expect(0);
}

#[test]
#[ignore = "needs: postgres"]
fn on_postgres_init_keeps_the_rows_while_a_handler_is_open() {
    let database = shared(Version::V15).expect("a database");
    let script = print_inbox("postgres");
    let handle = format!(
        "SELECT postrider.first_time('c', '{ID}'), postrider.save_inbox_cursor('c', 'one', '')"
    );
    assert_eq!(database.psql(&format!("{script}{script}{handle}")).expect("twice"), "t|t");
    // A prepared transaction stands for a handler that has written and not yet committed.
    let name = database.name();
    let open = "BEGIN; LOCK postrider.inbox, postrider.inbox_cursor IN ROW EXCLUSIVE MODE;";
    database.psql(&format!("{open} PREPARE TRANSACTION '{name}'")).expect("prepared");
    run_init("postgres-feed", &database.url());
    database.psql(&format!("ROLLBACK PREPARED '{name}'")).expect("ended");
    assert_eq!(database.psql(&format!("{script}{handle}")).expect("nothing is replaced"), "f|f");
}

#[test]
#[ignore = "needs: postgres"]
fn on_postgres_the_whole_script_keeps_the_rights_of_the_inboxs_users() {
    let database = shared(Version::V18).expect("a database");
    let role = database.name();
    let work = format!(
        "BEGIN; CREATE ROLE {role}; {}
        GRANT USAGE ON SCHEMA postrider TO {role};
        GRANT SELECT, INSERT, UPDATE, DELETE ON postrider.inbox, postrider.inbox_cursor TO {role};
        {} SET ROLE {role};
        SELECT postrider.first_time('c', '{ID}'), postrider.save_inbox_cursor('c', 'one', ''),
            has_function_privilege('public', 'postrider.first_time(text, uuid)', 'EXECUTE');
        ROLLBACK;",
        print_inbox("postgres"),
        print("postgres", &[])
    );
    assert_eq!(database.psql(&work).expect("installed").lines().last(), Some("t|t|f"));
}

#[test]
#[ignore = "needs: postgres"]
fn on_postgres_neither_script_takes_over_a_table_of_the_application() {
    let database = shared(Version::V15).expect("a database");
    database.psql("CREATE SCHEMA postrider; CREATE TABLE postrider.inbox ()").expect("made");
    for script in [print_inbox("postgres"), print("postgres", &[])] {
        let error = database.psql(&script).expect_err("the name is taken").to_string();
        assert!(error.contains("\"inbox\" already exists"), "{error}");
    }
}

#[test]
fn on_sqlite_init_and_the_whole_script_keep_the_rows() {
    for uses_script in [false, true] {
        let home = Home::new();
        let connection = Connection::open(home.path("app.db")).expect("opened");
        let rows = "INSERT INTO postrider_inbox VALUES ('c', zeroblob(16), 1);
            INSERT INTO postrider_inbox_cursor VALUES ('c', 'one');";
        connection.execute_batch(&(print_inbox("sqlite").repeat(2) + rows)).expect("installed");
        if uses_script {
            connection.execute_batch(&print("sqlite", &[])).expect("installed");
        }
        run_init("sqlite", &home.path("app.db").to_string_lossy());
        let count = "SELECT count(*) FROM postrider_inbox, postrider_inbox_cursor, postrider_state";
        assert_eq!(connection.query_row(count, [], |row| row.get(0)), Ok(1));
    }
}

#[cfg(feature = "sqlserver")]
#[test]
#[ignore = "needs: python"]
fn the_script_for_sql_server_parses() {
    use postrider_servers::tsql_parser::{Grammar, find_syntax_errors};

    let home = Home::new();
    home.write("inbox.sql", print_inbox("sqlserver"));
    for grammar in Grammar::ALL {
        assert_eq!(find_syntax_errors(&home.path("inbox.sql"), grammar).expect("a parser"), None);
    }
}

#[test]
fn only_mysql_has_a_plain_form() {
    let words = ["init", "--sql", "--database", "postgres", "--inbox", "--plain"];
    Home::new().postrider(&words).expect(2).expect_stderr(&["leave out --plain"]);
}

#[test]
#[ignore = "needs: postgres"]
fn on_postgres_a_reset_empties_an_inbox_beside_the_outbox_alone() {
    let server = Options::new(Version::V15).launch().expect("a server");
    server.psql("postgres", "CREATE DATABASE shop_test").expect("created");
    let ask = |sql: &str| server.psql("shop_test", sql).expect(sql);
    let reset = "SELECT postrider.reset_for_tests()";
    ask(&print("postgres", &["--outbox-only"]));
    assert_eq!(ask(reset), "0", "a reset needs no inbox");
    ask(&print_inbox("postgres"));
    let handle = format!(
        "SELECT postrider.first_time('c', '{ID}'), postrider.save_inbox_cursor('c', 'one', '')"
    );
    assert_eq!([ask(&handle), ask(reset), ask(&handle)], ["t|t", "0", "t|t"]);
}
