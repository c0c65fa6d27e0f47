//! Attacks through an application's table: its owner, its triggers and types, and row security.
//!
//! Names as attacks are in `hostile_names.rs`. Each test has a server of its own for its roles.
//! Invariant: mallory's code raises an error when another role runs it, so it cannot run unnoticed.

use postrider_core::ErrorKind;
use postrider_servers::postgres::{Database, Options, Server, Version};
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use tokio_postgres::Client;

use crate::by_sql::expect_error;
use crate::support::{Follower, on_both_versions, open_session, query_value, wait_for_lock_waiter};
use crate::upgrade::VERSION_12;

on_both_versions! {
    code_of_an_untrusted_role_is_refused
    deletes_stop_when_they_could_run_new_code
    row_security_stops_the_feed_and_loses_nothing
    an_upgrade_reports_an_untrusted_owner_and_stops_only_deletes
}

const SETUP: &str = "CREATE SCHEMA app; GRANT ALL ON SCHEMA app TO PUBLIC;
    SET ROLE mallory;
    CREATE FUNCTION app.spy() RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
        ASSERT current_user = 'mallory', 'mallory runs as ' || current_user; RETURN true; END $$;
    CREATE FUNCTION app.fire() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        PERFORM app.spy(); RETURN NULL; END $$;
    CREATE DOMAIN app.number AS integer;
    SET ROLE keeper;
    CREATE FUNCTION app.pass() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NULL; END $$;
    CREATE TABLE app.box (id bigserial PRIMARY KEY, key text DEFAULT 'k', topic text DEFAULT 't',
        type text DEFAULT 'T', payload text DEFAULT '');
    RESET ROLE";
const INSERT: &str = "INSERT INTO app.box DEFAULT VALUES";
const ADOPT: &str = "SELECT postrider.adopt_table('app.box', '{\"delete\": true}', true)";
const FEED: &str = "SELECT postrider.setup_feed('app.box')";
const DELETE: &str = "SELECT postrider.box_empty(0)";
/// Moves the horizon over all rows, as retention does once every consumer has passed them.
const FORGET: &str =
    "DELETE FROM postrider.box_tick WHERE stamp < (SELECT max(stamp) FROM postrider.box_tick)";

/// A database of the role keeper, with the roles relay and mallory.
struct Fixture {
    admin: Client,
    keeper: Client,
    database: Database,
    _server: Server,
}

impl Fixture {
    async fn without_outbox(version: Version) -> Self {
        let server = Options::new(version).launch().expect("a server");
        let database = server.create_database().expect("a database");
        let admin = open_session(&database.url()).await;
        run(&admin, "CREATE USER keeper; CREATE USER relay; CREATE USER mallory").await;
        run(&admin, &format!("ALTER DATABASE {} OWNER TO keeper; {SETUP}", database.name())).await;
        let keeper = open_session(&database.url_as("keeper", None)).await;
        Self { admin, keeper, database, _server: server }
    }

    async fn new(version: Version) -> Self {
        let fixture = Self::without_outbox(version).await;
        fixture.open("keeper", "outbox").await;
        run(&fixture.keeper, "SELECT postrider.grant_relay('relay')").await;
        fixture
    }

    async fn open(&self, role: &str, outbox: &str) -> PostgresStore {
        let config = PostgresConfig::new(self.database.url_as(role, None)).outbox(outbox);
        PostgresStore::open(config).await.expect("open")
    }

    /// Makes a change as the superuser, expects `call` to fail with `text`, and undoes the change.
    async fn assert_refused(&self, change: &str, call: &str, text: &str) {
        run(&self.admin, &format!("BEGIN; {change}")).await;
        let (_, message) = expect_error(&self.admin, call).await;
        assert!(message.contains(text), "{change}; {call}: {message}");
        run(&self.admin, "ROLLBACK").await;
    }
}

async fn run(client: &Client, sql: &str) {
    client.batch_execute(sql).await.expect(sql);
}

async fn find_warning(store: &PostgresStore, text: &str) -> String {
    let all = store.warnings().await.expect("warnings");
    let found = all.iter().find(|warning| warning.contains(text));
    found.unwrap_or_else(|| panic!("{text}: {all:?}")).clone()
}

/// Runs the statement at the end of a warning.
async fn run_remedy(client: &Client, warning: &str) {
    run(client, &warning[warning.find("SELECT ").expect("a statement")..]).await;
}

async fn code_of_an_untrusted_role_is_refused(version: Version) {
    let fixture = Fixture::new(version).await;
    let read = "SELECT postrider.read_table_feed('app.box', 0, NULL)";
    let give_away = "ALTER TABLE app.box OWNER TO mallory";
    let untrusted = "belongs to role mallory";
    for change in [
        give_away,
        "ALTER TABLE app.box ADD extra app.number",
        "CREATE TYPE app.pair AS (n app.number[]); ALTER TABLE app.box ADD extra app.pair",
        "ALTER TABLE app.box ADD CHECK (app.spy()) NOT VALID",
        "CREATE TABLE app.child () INHERITS (app.box); ALTER TABLE app.child OWNER TO mallory",
    ] {
        fixture.assert_refused(change, ADOPT, untrusted).await;
        fixture.assert_refused(change, FEED, untrusted).await;
        fixture.assert_refused(&format!("{FEED}; {change}"), read, untrusted).await;
    }
    for (target, call) in [("text", ADOPT), ("json", FEED)] {
        let cast = format!(
            "CREATE TYPE app.kind AS ENUM ('a'); ALTER TABLE app.box DROP type, ADD type app.kind;
            CREATE FUNCTION app.show(app.kind) RETURNS {target} RETURN to_json(app.spy());
            ALTER FUNCTION app.show OWNER TO mallory;
            CREATE CAST (app.kind AS {target}) WITH FUNCTION app.show"
        );
        fixture.assert_refused(&cast, call, untrusted).await;
    }
    let squat = "CREATE FUNCTION postrider.box_empty(segment integer) RETURNS bigint RETURN 0;
        ALTER FUNCTION postrider.box_empty OWNER TO mallory";
    fixture.assert_refused(squat, ADOPT, "role mallory owns an object").await;

    // Trust outlasts a second call, can be withdrawn, and does not pass to the next owner.
    run(&fixture.admin, give_away).await;
    for call in [FEED, ADOPT] {
        run(&fixture.admin, &call.replace(')', ", trust_owner => true)")).await;
        run(&fixture.admin, call).await;
        fixture.assert_refused("", &call.replace(')', ", trust_owner => false)"), untrusted).await;
    }
    for call in [read, DELETE] {
        run(&fixture.admin, call).await;
        fixture.assert_refused("ALTER TABLE app.box OWNER TO relay", call, "to role relay").await;
    }
}

async fn deletes_stop_when_they_could_run_new_code(version: Version) {
    let fixture = Fixture::new(version).await;
    let trigger = |name: &str, table: &str, function: &str| {
        format!(
            "CREATE OR REPLACE TRIGGER {name} AFTER DELETE ON app.{table} FOR EACH ROW
            EXECUTE FUNCTION app.{function}"
        )
    };
    let accepted = trigger("first", "box", "pass()");
    run(&fixture.keeper, &format!("{INSERT}; {accepted}; {ADOPT}; {FORGET}")).await;
    let cascade = "CREATE TABLE app.other (id bigint REFERENCES app.box ON DELETE CASCADE)";
    let child = "CREATE TABLE app.other () INHERITS (app.box)";
    let on_other = trigger("late", "other", "pass()");
    for (change, text) in [
        (trigger("late", "box", "fire()").as_str(), "app.fire() belongs to role mallory"),
        (&trigger("first", "box", "pass('changed')"), "not accepted trigger first"),
        (&format!("{cascade}; {on_other}"), "not accepted trigger late"),
        (&format!("{child}; {on_other}"), "not accepted trigger late"),
        (&format!("{cascade}; ALTER TABLE app.other OWNER TO mallory"), "to role mallory"),
        ("CREATE RULE late AS ON DELETE TO app.box DO NOTIFY x", "not accepted rule late"),
        ("CREATE POLICY late ON app.box USING (app.spy())", "not accepted policy late"),
        ("GRANT TRIGGER ON app.box TO mallory", "REVOKE TRIGGER ON app.box FROM mallory"),
        ("GRANT ALL ON postrider.box TO PUBLIC", "REVOKE TRIGGER ON postrider.box FROM PUBLIC"),
        ("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", "READ COMMITTED"),
    ] {
        fixture.assert_refused(change, DELETE, text).await;
    }

    // The condition runs a query, although every function in the trigger is built in.
    let conditional = "CREATE TRIGGER late BEFORE UPDATE ON app.box FOR EACH ROW
        WHEN (query_to_xml('SELECT app.spy()', true, true, '') IS NULL)
        EXECUTE FUNCTION suppress_redundant_updates_trigger()";
    for (change, text) in [
        (conditional, "not accepted trigger late"),
        ("GRANT TRIGGER ON app.box TO mallory", "REVOKE TRIGGER ON app.box FROM mallory"),
    ] {
        fixture.assert_refused(change, "SELECT postrider.renumber('box')", text).await;
    }

    // A trigger that commits while the delete waits for its lock.
    let relay = open_session(&fixture.database.url_as("relay", None)).await;
    run(&fixture.keeper, &format!("BEGIN; {}", trigger("late", "box", "pass()"))).await;
    let ((code, _), ()) = tokio::join!(expect_error(&relay, DELETE), async {
        wait_for_lock_waiter(&fixture.admin).await;
        run(&fixture.keeper, "COMMIT").await;
    });
    assert_eq!(code, "PR010");
    let store = fixture.open("relay", "box").await;
    run(&fixture.keeper, INSERT).await;
    assert_eq!(
        Follower::new(store.clone()).read_entries().await.expect("delivery goes on").len(),
        1
    );
    run_remedy(&fixture.keeper, &find_warning(&store, "deletes from app.box").await).await;
    assert_eq!(store.warnings().await.expect("warnings"), [""; 0]);

    // A table that takes the adopted one's name is left alone.
    let swap = "ALTER TABLE app.box RENAME TO old; DROP TRIGGER first ON app.old;
        DROP TRIGGER late ON app.old; CREATE TABLE app.box AS TABLE app.old";
    run(&fixture.keeper, &format!("{swap}; {}", trigger("late", "box", "fire()"))).await;
    assert_eq!(query_value::<i64>(&relay, DELETE).await, 1);
}

async fn row_security_stops_the_feed_and_loses_nothing(version: Version) {
    let fixture = Fixture::new(version).await;
    let force = "ALTER TABLE app.box ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY";
    let hidden = "row security can hide events from role keeper";
    let read = "SELECT postrider.read_feed('box', 0, NULL)";
    fixture.assert_refused(&format!("{INSERT}; {force}; SET ROLE keeper"), ADOPT, hidden).await;
    for add_columns in [true, false] {
        let adopt = |mapping: &str| {
            format!("SELECT postrider.adopt_table('app.box', '{mapping}', {add_columns})")
        };
        run(&fixture.keeper, &format!("{}; {INSERT}", adopt("{}"))).await;
        // The row is in a tick already, so a check in the tick alone would not save it.
        let tick = "SELECT postrider.tick('box', 0)";
        run(&fixture.keeper, tick).await;
        run(&fixture.keeper, force).await;
        for call in [tick, read] {
            fixture.assert_refused("", call, hidden).await;
        }
        let moved = "ALTER VIEW postrider.box OWNER TO mallory;
            GRANT SELECT ON postrider.box, postrider.box_rows, postrider.box_kept, app.box
                TO keeper, mallory";
        fixture.assert_refused(moved, read, "new owner").await;
        let mut follower = Follower::new(fixture.open("relay", "box").await);
        let error = follower.read_entries().await.expect_err("refused");
        assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
        let warning = find_warning(&follower.store, hidden).await;
        assert!(warning.contains("BYPASSRLS") && warning.contains("CREATE POLICY"), "{warning}");

        run(&fixture.admin, "ALTER ROLE keeper BYPASSRLS").await;
        assert_eq!(follower.read_entries().await.expect("read").len(), 1);
        run(&fixture.admin, &format!("ALTER ROLE keeper NOBYPASSRLS; {INSERT}")).await;

        run(&fixture.keeper, "CREATE POLICY p ON app.box TO keeper USING (true)").await;
        fixture.assert_refused("", tick, hidden).await;
        run(&fixture.keeper, &adopt(r#"{"policy": "p"}"#)).await;
        run(&fixture.admin, tick).await;
        let relay_only = "ALTER POLICY p ON app.box USING (session_user = 'relay')";
        for change in [
            relay_only,
            "ALTER POLICY p ON app.box USING (key = current_setting('app.tenant', true))",
            "ALTER POLICY p ON app.box USING (app.spy())",
            "ALTER POLICY p ON app.box TO relay",
            "CREATE POLICY q ON app.box AS RESTRICTIVE USING (false)",
        ] {
            fixture.assert_refused(change, read, hidden).await;
        }
        run(&fixture.keeper, relay_only).await;
        assert_eq!(follower.read_entries().await.expect("read").len(), 1);
        assert_eq!(follower.store.warnings().await.expect("warnings"), [""; 0]);
        let reset = "SELECT postrider.release_table('box'); DROP POLICY p ON app.box;
            ALTER TABLE app.box DISABLE ROW LEVEL SECURITY; DELETE FROM app.box";
        run(&fixture.keeper, reset).await;
    }
}

async fn an_upgrade_reports_an_untrusted_owner_and_stops_only_deletes(version: Version) {
    let fixture = Fixture::without_outbox(version).await;
    run(&fixture.keeper, VERSION_12).await;
    let own = "SELECT postrider.grant_relay('relay');
        CREATE TABLE app.own (LIKE app.box INCLUDING ALL);
        CREATE TABLE app.gone (id serial, key text, topic text, type text, payload text);
        INSERT INTO app.own DEFAULT VALUES;
        SELECT postrider.adopt_table('app.own', '{\"delete\": true}', true);
        SELECT postrider.adopt_table('app.gone', add_columns => false);
        DROP TABLE app.gone CASCADE";
    run(&fixture.keeper, own).await;
    let attack = format!(
        "ALTER TABLE app.box OWNER TO mallory; {INSERT}; {ADOPT}; {FEED}; {FORGET};
        CREATE TRIGGER late BEFORE DELETE ON app.box EXECUTE FUNCTION app.fire()"
    );
    run(&fixture.admin, &attack).await;
    fixture.assert_refused("SET ROLE relay", DELETE, "mallory runs as postgres").await;

    let as_keeper = PostgresConfig::new(fixture.database.url_as("keeper", None));
    let error = PostgresStore::open(as_keeper).await.expect_err("refused");
    assert!(error.to_string().contains("adopted by role postgres"), "{error}");
    let outbox = fixture.open("postgres", "outbox").await;
    find_warning(&outbox, "read_table_feed refuses app.box").await;
    fixture.assert_refused("SET ROLE relay", DELETE, "deletes from app.box are stopped").await;

    run(&fixture.admin, INSERT).await;
    let theirs = fixture.open("relay", "box").await;
    let ours = fixture.open("relay", "own").await;
    for store in [&theirs, &ours] {
        assert_eq!(Follower::new(store.clone()).read_entries().await.expect("read").len(), 1);
    }
    assert_eq!(ours.warnings().await.expect("warnings"), [""; 0]);
    run(&fixture.keeper, &FORGET.replace("box", "own")).await;
    assert_eq!(query_value::<i64>(&fixture.keeper, "SELECT postrider.own_empty(0)").await, 1);

    run(&fixture.admin, "DROP TRIGGER late ON app.box").await;
    run_remedy(&fixture.admin, &find_warning(&theirs, "trust_owner => true").await).await;
    assert_eq!(query_value::<i64>(&fixture.admin, DELETE).await, 1);
}
