//! `init --sql` within another tool's transaction. `clients/migrations` runs it with real tools.

use postrider_servers::dumps;
use postrider_servers::postgres::{Version, shared};
use postrider_store_sqlite::rusqlite::Connection;

use crate::harness::Home;

/// Version 19, with three outboxes and an adopted table.
const RELEASE: &str = "1516d68";

const FUNCTIONS: &str = "SELECT md5(string_agg(f, '' ORDER BY f))
    FROM pg_proc, concat(pg_get_functiondef(oid), proacl) AS f
    WHERE pronamespace = 'postrider'::regnamespace";

const SETTINGS: &str = "SELECT md5(string_agg(setting, ' ') || current_user
    || concat(current_setting('postrider.routines_before', true))) FROM pg_settings";

fn print(home: &Home, flags: &[&str]) -> String {
    home.postrider(&[&["init", "--sql"], flags].concat()).expect(0).out
}

fn configure(url: &str, rest: &str) -> Home {
    let home = Home::new();
    home.write(
        "postrider.toml",
        format!("[source]\nkind = 'postgres-feed'\nurl = '{url}'\n{rest}"),
    );
    home
}

#[test]
#[ignore = "needs: postgres"]
fn the_script_commits_nothing_leaves_no_setting_and_makes_what_the_plain_one_makes() {
    let database = shared(Version::V18).expect("a database");
    let script = print(&Home::new(), &[]);
    let work = format!(
        "LOAD 'plpgsql'; BEGIN; CREATE TABLE mine (); SET LOCAL search_path = public; {SETTINGS};
        {}\n{script}\n{SETTINGS}; {FUNCTIONS}; ROLLBACK;",
        script.replace('\n', "\r\n")
    );
    let seen = database.psql(&work).expect("it runs, also twice");
    let [before, after, functions] = Vec::from_iter(seen.lines())[..] else { panic!("{seen}") };
    assert_eq!(before, after);
    let left = "SELECT num_nonnulls(to_regclass('mine'), to_regnamespace('postrider'))";
    assert_eq!(database.psql(left).expect("look"), "0");
    let plain = print(&Home::new(), &["--plain"]);
    assert!(plain.starts_with("BEGIN;") && plain.ends_with("COMMIT;\n"));
    database.psql(&plain).expect("it runs");
    assert_eq!(database.psql(FUNCTIONS).expect("look"), functions);
}

#[test]
#[ignore = "needs: postgres"]
fn without_a_transaction_a_late_failure_leaves_nothing() {
    let database = shared(Version::V15).expect("a database");
    database.psql("CREATE SCHEMA postrider; CREATE TABLE postrider.outbox_tick ()").expect("made");
    database.psql(&print(&Home::new(), &[])).expect_err("the name is taken");
    let tables = "SELECT tablename FROM pg_tables WHERE schemaname = 'postrider'";
    assert_eq!(database.psql(tables).expect("look"), "outbox_tick");
}

#[test]
#[ignore = "needs: postgres"]
fn no_name_looks_like_a_placeholder_and_the_migrations_own_event_is_delivered() {
    let database = shared(Version::V15).expect("a database");
    let name = "%s :a ${b} ? \\ 🦀";
    let settings = format!("schema = '{}'\npartitions = 1", name.replace("${", "$${"));
    let home = configure(&database.url(), &settings);
    let script = print(&home, &[]);
    assert!(script.is_ascii() && !["%", " :a", "${", "?"].iter().any(|it| script.contains(it)));
    let work = format!(
        "BEGIN; SAVEPOINT tool; {script} SELECT \"{name}\".append(7, 't', 'T', ''); COMMIT;
        SELECT \"{name}\".tick(); SELECT key FROM \"{name}\".read_feed('outbox', 0, NULL);"
    );
    assert_eq!(database.psql(&work).expect("it runs").lines().last(), Some("7"));
    home.postrider(&["status"]).expect(0);
}

#[test]
#[ignore = "needs: postgres"]
fn a_script_for_other_tables_is_refused() {
    let database = shared(Version::V15).expect("a database");
    database.psql(&dumps::read_postgres(RELEASE)).expect("restored");
    for (setting, from, remedy) in [
        ("", "0", "--from-version 19"),
        ("payload = 'json'", "19", "set payload"),
        ("outbox = 'other'", "19", "has version 0"),
    ] {
        let script = print(&configure(&database.url(), setting), &["--from-version", from]);
        let error = database.psql(&script).expect_err(remedy).to_string();
        assert!(error.contains(remedy), "{remedy}");
    }
    for (from, remedy) in [("5", "--from-version 12"), ("999", "newer program")] {
        let flags = ["init", "--sql", "--from-version", from];
        Home::new().postrider(&flags).expect(1).expect_stderr(&[remedy]);
    }
    for flags in ["init --from-version 19", "init --sql --remove --plain", "init --sql -c a.toml"] {
        Home::new().postrider(&Vec::from_iter(flags.split(' '))).expect(2);
    }
}

/// The superuser upgrades another role's schema, after a savepoint.
#[test]
#[ignore = "needs: postgres"]
fn an_upgrade_gives_new_functions_to_existing_roles_and_not_to_public() {
    let database = shared(Version::V15).expect("a database");
    let role = database.name();
    let schema =
        dumps::read_postgres(RELEASE).replace("SET session_repl", "RESET ROLE; SET session_repl");
    let script = print(&Home::new(), &["--from-version", "19"]);
    let work = format!(
        "BEGIN; CREATE ROLE {role}; CREATE ROLE {role}_owner SUPERUSER; SET ROLE {role}_owner;
        {schema} RESET ALL;
        SELECT postrider.grant_writer('{role}'), postrider.grant_inbox('{role}');
        SAVEPOINT tool; {script} SET ROLE {role};
        SELECT postrider.logged_append('k', 't', 'T', '');
        SELECT postrider.first_time('c', postrider.append_json(1, 't', 'T', '1')),
            has_function_privilege('postrider.reset_for_tests()', 'EXECUTE'); ROLLBACK;"
    );
    assert_eq!(database.psql(&work).expect("upgraded").lines().last(), Some("t|f"));
}

#[test]
fn the_script_of_sqlite_runs_one_statement_at_a_time_and_rolls_back() {
    let released = &dumps::read("1516d68", "sqlite.dump");
    for (from, before) in [("0", ""), ("3", released)] {
        let home = Home::new();
        let connection = Connection::open(home.path("app.db")).expect("opened");
        connection.execute_batch(before).expect("restored");
        let script = print(&home, &["--database", "sqlite", "--from-version", from]);
        for end in ["ROLLBACK", "COMMIT"] {
            connection.execute_batch("BEGIN").expect("begun");
            for statement in script.split("--> statement-breakpoint") {
                connection.execute(statement, []).expect(statement);
            }
            connection.execute_batch(end).expect("still open");
        }
        connection.prepare("SELECT result FROM postrider_appended").expect("the newest view");
        home.postrider(&["init", "--source", "app.db"]).expect(0);
    }
}

#[cfg(feature = "sqlserver")]
#[test]
#[ignore = "needs: python"]
fn the_upgrade_of_sql_server_has_only_the_needed_migrations_and_parses() {
    use postrider_servers::tsql_parser::{Grammar, find_syntax_errors};

    let home = Home::new();
    let script = print(&home, &["--database", "sqlserver", "--from-version", "5"]);
    assert!(script.contains("[postrider].[append_many]"));
    assert!(!script.contains("revoke insert on [postrider].[outbox]"));
    home.write("upgrade.sql", script);
    for grammar in Grammar::ALL {
        assert_eq!(find_syntax_errors(&home.path("upgrade.sql"), grammar).expect("a parser"), None);
    }
}

#[test]
fn a_named_configuration_is_not_ignored() {
    let words = ["--config", "mine.toml", "init", "--sql", "--database", "postgres"];
    Home::new().postrider(&words).expect(2).expect_stderr(&["leave out one"]);
}

#[test]
fn explain_knows_every_code_in_the_sql() {
    let home = Home::new();
    let known = home.postrider(&["explain"]).expect(0).out;
    let more = cfg!(feature = "sqlserver").then_some("sqlserver");
    for database in ["postgres", "sqlite"].into_iter().chain(more) {
        let script = print(&home, &["--database", database]);
        let ends = script.split(" [").skip(1).filter_map(|rest| Some(rest.split_once("]'")?.0));
        let codes = Vec::from_iter(ends.filter(|end| end.contains('.') && !end.contains(']')));
        assert!(codes.contains(&"reset.refused"), "{database}");
        for code in codes {
            assert!(known.contains(&format!("{code} (problem)")), "{code}");
        }
    }
}

#[test]
#[ignore = "needs: postgres"]
fn the_outbox_alone_delivers_and_a_missing_feature_names_its_command() {
    let database = shared(Version::V15).expect("a database");
    let home = configure(&database.url(), "[[sink]]\nkind = 'jsonl'\npath = 'events.jsonl'");
    let tables = "SELECT count(*) FROM pg_class WHERE relnamespace = 'postrider'::regnamespace
        AND relkind IN ('r', 'p') AND NOT relispartition";
    assert!(print(&home, &["--outbox-only"]).len() < print(&home, &[]).len() / 2);
    home.postrider(&["init", "--outbox-only"]).expect(0);
    database.psql("SELECT postrider.append(7, 't', 'T', '')").expect("append");
    home.postrider(&["run", "--init", "--once"]).expect(0);
    home.postrider(&["status"]).expect(0);
    let published = "SELECT sum(published) FROM postrider.checkpoint";
    assert_eq!(database.psql(published).expect("read"), "1");
    assert_eq!(database.psql(tables).expect("count"), "21");

    let url = database.url();
    home.write("postrider.toml", format!("[source]\nkind = 'postgres-wal'\nurl = '{url}'"));
    assert!(home.postrider(&["init", "--outbox-only"]).expect(2).err.contains("postgres-feed"));
    assert!(home.postrider(&["init"]).err.contains("postrider init --full"));
    assert!(home.postrider(&["init", "--full"]).expect(0).out.contains("added all features"));
}
