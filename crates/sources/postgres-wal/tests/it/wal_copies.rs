//! Another copy of the database takes the place of the one that was read.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::*;
use postrider_servers::postgres::{Options, Server, Shutdown, Version};
use postrider_servers::proxy::Proxy;
use tokio::time::Instant;
use tokio_postgres::Client;

use crate::support::*;
use crate::wal_recorder::*;
use crate::wal_support::*;

on_both_versions! {
    an_older_copy_of_the_files_is_read_from_its_own_checkpoint
    an_older_copy_that_was_written_to_is_known_by_its_checkpoint
    a_lagging_standby_is_promoted
}

fn address(server: &Server) -> SocketAddr {
    ([127, 0, 0, 1], server.port()).into()
}

struct Fixture {
    cluster: Cluster,
    proxy: Proxy,
    recorder: RecordingConsumer,
}

impl Fixture {
    async fn new(version: Version) -> Self {
        Self::with(Options::new(version)).await
    }

    async fn with(options: Options) -> Self {
        let cluster = Cluster::with(options).await;
        let proxy = Proxy::start(address(&cluster.server)).expect("a proxy");
        let port = format!(":{}/", cluster.server.port());
        let url = cluster.database.url().replace(&port, &format!(":{}/", proxy.port()));
        Self { cluster, proxy, recorder: RecordingConsumer::new(url) }
    }

    async fn append(&self, numbers: std::ops::Range<u32>) {
        for number in numbers {
            let key = format!("k{}", number % 2);
            self.cluster.append(&[(&key, &number.to_string())]).await;
        }
    }

    /// A session of the same database on another server.
    async fn connect_to(&self, server: &Server) -> Client {
        open_session(&server.url("postgres", self.cluster.database.name())).await
    }

    async fn stop(&self) {
        let server = Arc::clone(&self.cluster.server);
        let stopped = tokio::task::spawn_blocking(move || server.stop(Shutdown::Immediate));
        stopped.await.expect("no panic").expect("stop");
    }

    /// Waits until the reader is fenced, and reads again from the copy's checkpoint.
    async fn wait_until_fenced(&mut self) {
        let error = self.recorder.wait_for_error(&["copy"], Duration::from_secs(15)).await;
        assert_eq!(error.kind(), ErrorKind::Fenced, "{}", error.chain());
        println!("{}", error.chain());
        // What the copy lacks is gone: its numbers are given again.
        self.recorder.had.clear();
        self.recorder.errors.clear();
        self.recorder.begin_again().await;
    }
}

async fn insert(session: &Client, payload: &str) {
    let sql = format!("SELECT postrider.append('k0', 't', 'T', '{payload}'::bytea)");
    session.execute(&sql, &[]).await.expect("append");
}

/// Nothing was refused since the copy's checkpoint was read.
fn assert_all_confirmed(recorder: &RecordingConsumer) {
    let errors = recorder.errors.iter().filter(|error| error.kind() != ErrorKind::Transient);
    let errors: Vec<_> = errors.map(Error::chain).collect();
    assert!(errors.is_empty() && recorder.unconfirmed() == 0, "{errors:#?}");
}

/// What is in the table beyond the copy's checkpoint must come; what was before it may not.
async fn assert_delivered(
    recorder: &mut RecordingConsumer,
    session: &Client,
    from: &[&str],
    last: &str,
) {
    recorder.confirm_until(last, PATIENCE).await;
    recorder.consume_for(Duration::from_millis(300)).await;
    let mut found: Vec<_> = recorder.had.iter().map(|(_, _, payload)| payload.as_str()).collect();
    found.sort_unstable();
    let mut from = from.to_vec();
    from.sort_unstable();
    assert_eq!(found, from);
    assert_all_confirmed(recorder);
    recorder.verify_order(&read_committed(session).await);
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("no panic")
}

/// The copy's log ends below what was confirmed. 0 and 1 were confirmed when it was made.
async fn an_older_copy_of_the_files_is_read_from_its_own_checkpoint(version: Version) {
    let mut place = Fixture::new(version).await;
    place.append(0..2).await;
    place.recorder.confirm_until("1", PATIENCE).await;
    place.append(2..3).await;
    let server = Arc::clone(&place.cluster.server);
    let copy = run_blocking(move || server.restore_backup().expect("a copy")).await;
    place.append(3..20).await;
    place.recorder.confirm_until("19", PATIENCE).await;
    place.stop().await;
    place.proxy.switch_upstream(address(&copy));
    place.wait_until_fenced().await;
    let session = place.connect_to(&copy).await;
    insert(&session, "new").await;
    assert_delivered(&mut place.recorder, &session, &["2", "new"], "new").await;
}

/// The copy was written to before it was read, so that its log ends beyond what was confirmed
/// and its transactions have the numbers of others.
async fn an_older_copy_that_was_written_to_is_known_by_its_checkpoint(version: Version) {
    let mut place = Fixture::new(version).await;
    place.append(0..2).await;
    place.recorder.confirm_until("1", PATIENCE).await;
    let server = Arc::clone(&place.cluster.server);
    let copy = run_blocking(move || server.restore_backup().expect("a copy")).await;
    place.append(2..20).await;
    place.recorder.confirm_until("19", PATIENCE).await;
    // Until a base that sees all of it is adopted; that takes events after it.
    let own = place.cluster.connect().await;
    let deadline = Instant::now() + PATIENCE;
    let mut number = 20;
    while query_value::<i64>(&own, "SELECT max(seq) FROM postrider.wal_base").await < 20 {
        assert!(Instant::now() < deadline, "no base is adopted");
        place.append(number..number + 1).await;
        place.recorder.confirm_until(&number.to_string(), PATIENCE).await;
        place.recorder.consume_for(Duration::from_millis(50)).await;
        number += 1;
    }
    drop(own);
    place.append(number..number + 1).await;
    place.recorder.read_until(&number.to_string(), PATIENCE).await;
    place.stop().await;
    let session = place.connect_to(&copy).await;
    let names: Vec<String> = (0..60 + number).map(|n| format!("new {n}")).collect();
    for name in &names {
        insert(&session, name).await;
    }
    session.execute("SELECT pg_switch_wal()", &[]).await.expect("switch");
    session.execute("SELECT pg_switch_wal()", &[]).await.expect("switch");
    // The copy has no slot. While a new one waits, the table is read: the fence must come first.
    session.batch_execute("BEGIN; SELECT pg_current_xact_id()").await.expect("begin");
    place.proxy.switch_upstream(address(&copy));
    // A checkpoint that is still under way must not hide that the copy's own is older.
    place.recorder.confirm_all().await;
    assert_eq!(place.recorder.unconfirmed(), 1, "the copy took it");
    place.wait_until_fenced().await;
    session.batch_execute("COMMIT").await.expect("commit");
    insert(&session, "last").await;
    let all: Vec<&str> = names.iter().map(String::as_str).chain(["last"]).collect();
    assert_delivered(&mut place.recorder, &session, &all, "last").await;
}

/// The standby has not got 3 to 9, which were confirmed; they are lost with the primary.
async fn a_lagging_standby_is_promoted(version: Version) {
    let mut place = Fixture::new(version).await;
    let server = Arc::clone(&place.cluster.server);
    let standby = Arc::new(run_blocking(move || server.start_standby().expect("a standby")).await);
    place.append(0..2).await;
    place.recorder.confirm_until("1", PATIENCE).await;
    place.append(2..3).await;
    wait_for_standby(&place.cluster.server, &standby);
    detach_standby(&standby);
    place.append(3..10).await;
    place.recorder.confirm_until("9", PATIENCE).await;
    place.stop().await;
    let promoted = Arc::clone(&standby);
    run_blocking(move || promoted.promote().expect("promote")).await;
    place.proxy.switch_upstream(address(&standby));
    place.wait_until_fenced().await;
    let session = place.connect_to(&standby).await;
    insert(&session, "new").await;
    place.recorder.confirm_until("new", PATIENCE).await;
    place.recorder.consume_for(Duration::from_millis(300)).await;
    assert!(place.recorder.has("2") || !has(&session, "2").await, "2 is in the table");
    assert!(!place.recorder.has("9"), "it is lost");
    assert_all_confirmed(&place.recorder);
    place.recorder.verify_order(&read_committed(&session).await);
}

async fn has(session: &Client, payload: &str) -> bool {
    read_committed(session).await.contains_key(payload)
}

/// A failover slot (17 and later): the promoted standby's copy of the slot is read on, and nothing
/// is read from the table.
#[tokio::test(flavor = "multi_thread")]
async fn a_failover_slot_carries_on() {
    let mut place = Fixture::with(Options::new(Version::V18)).await;
    place.append(0..2).await;
    place.recorder.confirm_until("1", PATIENCE).await;
    let server = Arc::clone(&place.cluster.server);
    let physical = "select pg_create_physical_replication_slot('standby', true)";
    server.psql("postgres", physical).expect("psql");
    let standby = Arc::new(run_blocking(move || server.start_standby().expect("a standby")).await);
    let primary = format!("host=127.0.0.1 port={} user=postgres", place.cluster.server.port());
    for setting in [
        format!("primary_conninfo = '{primary} dbname=postgres'"),
        "primary_slot_name = 'standby'".to_owned(),
        "hot_standby_feedback = on".to_owned(),
        "sync_replication_slots = on".to_owned(),
    ] {
        standby.psql("postgres", &format!("alter system set {setting}")).expect("psql");
    }
    standby.psql("postgres", "select pg_reload_conf()").expect("psql");
    let synced = "select count(*) from pg_replication_slots
        where slot_name = 'postrider_outbox' and synced and not temporary";
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut number = 2;
    while standby.psql("postgres", synced).expect("psql") != "1" {
        assert!(Instant::now() < deadline, "the slot is not copied: {}", standby.log_tail());
        place.append(number..number + 1).await;
        place.recorder.confirm_until(&number.to_string(), PATIENCE).await;
        number += 1;
        place.recorder.consume_for(Duration::from_millis(300)).await;
    }
    wait_for_standby(&place.cluster.server, &standby);
    place.stop().await;
    let promoted = Arc::clone(&standby);
    run_blocking(move || promoted.promote().expect("promote")).await;
    place.proxy.switch_upstream(address(&standby));
    let before = place.recorder.wal().await.counts().catch_ups;
    place.wait_until_fenced().await;
    let session = place.connect_to(&standby).await;
    for name in ["new 1", "new 2"] {
        insert(&session, name).await;
    }
    assert_delivered(&mut place.recorder, &session, &["new 1", "new 2"], "new 2").await;
    assert_eq!(place.recorder.wal().await.counts().catch_ups, before, "read from the table");
}
