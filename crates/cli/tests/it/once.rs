//! `run --once`: its exit codes, and many runs beside a writer on each kind of source.

#[cfg(feature = "full")]
mod duties;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use postrider_adapter::TransactionEnd;
use postrider_host::config::{self, Requirement};
use postrider_kinds::KINDS;
use postrider_settings::Lookup;
use rustix::process::Signal;

use crate::harness::{self, Home, Receiver, build_event};

const KEYS: u64 = 4;

pub(crate) fn configure(home: &Home, source: &str, receiver: &Receiver) {
    let from = if source.contains("postgres-changes") { "" } else { "from = 'oldest'" };
    // The emulator and Babelfish are slow on a busy machine.
    let lease = if source.contains("cosmos") || source.contains("sqlserver") { "8s" } else { "2s" };
    let text = format!(
        "[source]\n{source}\n[relay]\nlease_ttl = '{lease}'\n[[sink]]\nkind = 'webhook'\n{from}\n\
         url = 'http://{}/'\nallow_private = true\nallow_plain = true\n\
         signing_keys = ['whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw']\n",
        receiver.address
    );
    home.write("postrider.toml", text);
}

/// Returns the number in each accepted body, in the order of arrival.
pub(crate) fn list_numbers(receiver: &Receiver) -> Vec<u64> {
    let parse = |body: &str| body.split('#').nth(1)?.parse().ok();
    receiver.accepted().iter().filter_map(|one| parse(&one.body)).collect()
}

/// Returns a function that appends the event of a number to the configured outbox.
pub(crate) fn open_writer(home: &Home) -> impl Fn(u64) + Sync + use<> {
    let file = home.path("postrider.toml");
    let config =
        config::load(KINDS, &file, None, Requirement::Source, Lookup::Resolve).expect("valid");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let writer = runtime.block_on(config.source.adapter.open_writer(&config.source.section));
    let writer = writer.expect("opened");
    move |number| {
        let payload = ("application/json", format!("{{\"n\":\"#{number}#\"}}"));
        let event = build_event(&format!("k{}", number % KEYS), "numbers", payload);
        runtime.block_on(writer(vec![event], TransactionEnd::Commit)).expect("appended");
    }
}

/// Runs in two threads beside a writer, and kills every fifth run. A run that exits with 0 must
/// have delivered all that was committed before it began. `POSTRIDER_ONCE_RUNS` sets their number.
fn check_runs(home: &Home, receiver: &Receiver, append: impl Fn(u64) + Sync) {
    let runs =
        std::env::var("POSTRIDER_ONCE_RUNS").map_or(6, |runs| runs.parse().expect("a count"));
    let committed = AtomicU64::new(0);
    let next_run = AtomicU64::new(0);
    let is_over = AtomicBool::new(false);
    let run_to_end = || {
        let before = committed.load(SeqCst);
        home.postrider(&["run", "--once"]).expect(0);
        let arrived = BTreeSet::from_iter(list_numbers(receiver));
        assert_eq!((0..before).find(|number| !arrived.contains(number)), None, "of {before}");
    };
    let run_many = || {
        for run in
            std::iter::repeat_with(|| next_run.fetch_add(1, SeqCst)).take_while(|n| *n < runs)
        {
            if run % 5 == 3 {
                let killed = home.start(&["run", "--once"]);
                std::thread::sleep(Duration::from_millis(50 + run * 37 % 400));
                killed.send_signal(Signal::KILL);
            } else {
                run_to_end();
            }
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(SeqCst) {
                append(committed.load(SeqCst));
                committed.fetch_add(1, SeqCst);
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        let ended = [scope.spawn(run_many), scope.spawn(run_many)].map(|one| one.join());
        is_over.store(true, SeqCst);
        assert!(ended.iter().all(Result::is_ok));
    });
    run_to_end();
    let mut newest = BTreeMap::new();
    let mut seen = BTreeSet::new();
    for number in list_numbers(receiver).into_iter().filter(|number| seen.insert(*number)) {
        let before = newest.insert(number % KEYS, number);
        assert_eq!(before, number.checked_sub(KEYS), "{number} came out of order");
    }
    assert!(seen.len() > 2);
    println!("{runs} runs delivered {} events", seen.len());
}

fn check_outbox(source: &str) -> Home {
    let home = Home::new();
    let receiver = Receiver::start();
    configure(&home, &source.replace("FOLDER", &home.path("").to_string_lossy()), &receiver);
    home.postrider(&["init"]).expect(0);
    check_runs(&home, &receiver, open_writer(&home));
    home
}

#[test]
fn the_exit_code_tells_what_is_left() {
    let home = Home::with_outbox();
    let receiver = Receiver::start();
    configure(&home, "kind = 'sqlite'\nurl = 'app.db'", &receiver);
    home.append(&[("a", "First"), ("a", "Second")]);
    receiver.refuse_bodies_with(Some(""));
    receiver.set_answer(503, "");
    let limited = home.postrider(&["run", "--once", "--timeout", "2s"]);
    limited.expect(5).expect_stderr(&["has pending events"]);
    receiver.set_answer(422, "");
    home.postrider(&["run", "--once"]).expect(6).expect_stderr(&["dead-letters list"]);
    receiver.refuse_bodies_with(None);
    home.postrider(&["dead-letters", "requeue", "--all"]).expect(0);
    home.postrider(&["run", "--once"]).expect(0);
    assert_eq!(receiver.accepted().len(), 2);
    home.append(&[("a", "Third")]);
    home.postrider(&["pause"]).expect(0);
    home.postrider(&["run", "--once"]).expect(5).expect_stderr(&["is paused"]);
    home.postrider(&["run", "--timeout", "2s"]).expect(2);
    configure(&home, "kind = 'sqlite'\nurl = 'missing.db'", &receiver);
    home.postrider(&["run", "--once", "--wait", "--timeout", "300ms"]).expect(3);
}

#[test]
fn every_route_delivers_even_while_the_sink_of_another_is_down() {
    let home = Home::new();
    let [orders, invoices] = [Receiver::start(), Receiver::start()];
    let routes = [("orders", &orders), ("invoices", &invoices)];
    let sections = routes.map(|(name, receiver)| {
        format!(
            "[[route]]\nname = '{name}'\n[route.source]\nkind = 'sqlite'\nurl = '{name}.db'\n\
             [[route.sink]]\nkind = 'webhook'\nurl = 'http://{}/'\nallow_private = true\n\
             unsigned = true\n",
            receiver.address
        )
    });
    home.write("postrider.toml", sections.concat());
    home.postrider(&["init"]).expect(0);
    let append_to_each = |event_type: &str| {
        for (name, _) in routes {
            harness::append(&home.path(&format!("{name}.db")), &[("a", event_type)]);
        }
    };
    let count_accepted = || routes.map(|(_, receiver)| receiver.accepted().len());
    append_to_each("First");
    home.postrider(&["run", "--once"]).expect(0);
    assert_eq!(count_accepted(), [1, 1]);

    append_to_each("Second");
    orders.refuse_bodies_with(Some(""));
    orders.set_answer(503, "");
    home.postrider(&["run", "--once", "--timeout", "5s"]).expect(5);
    assert_eq!(count_accepted(), [1, 2]);

    orders.refuse_bodies_with(None);
    home.postrider(&["run", "--once"]).expect(0);
    assert_eq!(count_accepted(), [2, 2]);
}

#[test]
fn runs_on_sqlite_lose_nothing() {
    check_outbox("kind = 'sqlite'\nurl = 'FOLDER/app.db'");
}

#[cfg(feature = "postgres")]
mod postgres {
    use postrider_servers::postgres::{Options, Server, Version};

    use super::*;
    use crate::harness::eventually;

    /// A server of its own, because a new slot waits for all writers.
    fn start(kind: &str) -> (Server, String) {
        let server = Options::new(Version::V15).launch().expect("a server");
        let source = format!("kind = '{kind}'\nurl = '{}'", server.url("postgres", "postgres"));
        (server, source)
    }

    /// Checks that runs move the slots, and leave neither a connection nor a lease.
    fn check_remains(server: &Server, home: &Home) {
        let ask = |sql: &str| server.psql("postgres", sql).expect(sql).trim().to_owned();
        let before = ask("SELECT pg_current_wal_lsn()");
        home.postrider(&["run", "--once"]).expect(0);
        let behind =
            format!("SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn < '{before}'");
        assert_eq!(ask(&behind), "");
        assert_eq!(ask("SELECT 1 FROM postrider.lease WHERE NOT released"), "");
        let others = "SELECT 1 FROM pg_stat_activity
            WHERE backend_type IN ('client backend', 'walsender') AND pid <> pg_backend_pid()";
        eventually("no connection is left", || ask(others).is_empty().then_some(()));
    }

    #[test]
    #[ignore = "needs: postgres"]
    fn runs_on_the_feed_lose_nothing() {
        let (server, source) = start("postgres-feed");
        check_remains(&server, &check_outbox(&source));
    }

    #[test]
    #[ignore = "needs: postgres"]
    fn runs_on_the_log_lose_nothing() {
        let (server, source) = start("postgres-wal");
        check_remains(&server, &check_outbox(&source));
    }

    #[test]
    #[ignore = "needs: postgres"]
    fn a_run_reads_the_table_to_its_end_after_the_slot_was_lost() {
        let (server, source) = start("postgres-wal");
        let home = Home::new();
        let receiver = Receiver::start();
        configure(&home, &source, &receiver);
        home.postrider(&["run", "--once", "--init"]).expect(0);
        let append = "SELECT postrider.append('k', 't', 'T', format('#%s#', n)::bytea)
            FROM generate_series(0, 499) AS n";
        server.psql("postgres", append).expect("appended");
        let drop = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots";
        eventually("the slot is dropped", || server.psql("postgres", drop).ok());
        home.postrider(&["run", "--once"]).expect(0);
        assert_eq!(list_numbers(&receiver), Vec::from_iter(0..500));
    }

    #[test]
    #[ignore = "needs: postgres"]
    fn an_open_writer_of_an_adopted_table_keeps_a_run_from_reporting_success() {
        let (server, source) = start("postgres-feed");
        let sql = |sql: &str| drop(server.psql("postgres", sql).expect(sql));
        let home = Home::new();
        let receiver = Receiver::start();
        configure(&home, &source, &receiver);
        home.postrider(&["init"]).expect(0);
        sql("CREATE TABLE box (
                id bigserial PRIMARY KEY, key text, topic text, type text, payload text);
            SELECT postrider.adopt_table('box', add_columns => false)");
        configure(&home, &format!("{source}\noutbox = 'box'"), &receiver);
        let insert = |n| format!("INSERT INTO box VALUES (DEFAULT, 'k{n}', 't', 'T', '#{n}#')");
        sql(&format!("BEGIN; {}; PREPARE TRANSACTION 'open'", insert(0)));
        sql(&insert(1));
        home.postrider(&["run", "--once", "--timeout", "2s"]).expect(5);
        // The tick that waits is older than this row.
        sql(&insert(2));
        sql("COMMIT PREPARED 'open'");
        home.postrider(&["run", "--once"]).expect(0);
        assert_eq!(BTreeSet::from_iter(list_numbers(&receiver)), BTreeSet::from([0, 1, 2]));
    }

    #[test]
    #[ignore = "needs: postgres"]
    fn runs_on_table_changes_finish_the_snapshot_and_lose_nothing() {
        let (server, source) = start("postgres-changes");
        let sql = |sql: &str| drop(server.psql("postgres", sql).expect(sql));
        sql("CREATE TABLE numbers (id int PRIMARY KEY, n text);
            CREATE TABLE old AS SELECT generate_series(1, 300) AS id;
            ALTER TABLE old ADD PRIMARY KEY (id)");
        let home = Home::new();
        let receiver = Receiver::start();
        let source = format!("{source}\n[[source.table]]\nname = 'public.*'");
        configure(&home, &source, &receiver);
        home.postrider(&["init"]).expect(0);
        home.postrider(&["run", "--once"]).expect(0);
        assert!(receiver.accepted().len() >= 300);
        check_runs(&home, &receiver, |number| {
            sql(&format!(
                "INSERT INTO numbers VALUES ({}, '#{number}#')
                ON CONFLICT (id) DO UPDATE SET n = excluded.n",
                number % KEYS
            ));
        });
        // The slot must also pass the transactions that the last run itself receives.
        sql("UPDATE old SET id = id WHERE id = 1");
        sql("UPDATE old SET id = id WHERE id = 2");
        check_remains(&server, &home);
    }
}

#[cfg(feature = "mysql")]
#[test]
#[ignore = "needs: mysql"]
fn runs_on_mysql_lose_nothing() {
    let database = postrider_servers::mysql::shared(postrider_servers::mysql::Version::V9);
    let database = database.expect("a server");
    check_outbox(&format!("kind = 'mysql'\nurl = '{}'", database.url()));
}

/// Its schema stays, as in `sqlserver.rs`.
#[cfg(feature = "sqlserver")]
#[test]
#[ignore = "needs the server that POSTRIDER_TEST_SQLSERVER names"]
fn runs_on_the_feed_in_sql_server_lose_nothing() {
    let url = std::env::var("POSTRIDER_TEST_SQLSERVER").expect("a connection string");
    let schema = format!("pc_{}", &uuid::Uuid::new_v4().simple().to_string()[..12]);
    let url = toml::Value::from(url);
    check_outbox(&format!("kind = 'sqlserver'\nurl = {url}\nschema = '{schema}'\npartitions = 1"));
}

#[cfg(feature = "cosmos")]
#[test]
#[ignore = "needs: cosmos"]
fn runs_on_cosmos_lose_nothing() {
    let account = postrider_servers::cosmos::Cosmos::start().expect("the emulator starts");
    account.create_container("shop", "orders", 2).expect("a container");
    account.create_container("shop", "leases", 1).expect("a container");
    let url = account.connection_string();
    let home = Home::new();
    let receiver = Receiver::start();
    let source = format!("kind = 'cosmos'\nurl = '{url}'\ndatabase = 'shop'\ncontainer = 'orders'");
    configure(&home, &source, &receiver);
    check_runs(&home, &receiver, open_writer(&home));
}
