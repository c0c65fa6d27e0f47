//! A copy of the checkpoints outside of the source's database: kept up to date, taken over where
//! the database has lost its own, and refused where its transactions are not the database's.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use postrider_app::Outbox;
use postrider_core::*;
use postrider_servers::postgres::{Database, Server, Version};
use postrider_servers::wait::Wait;
use postrider_source_postgres_wal::{MirrorReport, PostgresWal, WalConfig};
use postrider_store_postgres::PostgresConfig;
use tokio::time::Instant;
use tokio_postgres::Client;

use crate::support::*;
use crate::wal_support::*;

on_both_versions! {
    a_copy_is_kept_up_to_date_and_whole_at_a_clean_end
    what_the_database_lost_is_taken_from_the_copy
    a_catch_up_that_was_interrupted_goes_on_from_the_copy
    an_outbox_that_was_made_anew_is_read_from_its_beginning
    a_promoted_standby_that_has_the_seal_goes_on_from_the_copy
    a_promoted_standby_of_older_files_refuses_the_copy
    a_promoted_standby_without_the_place_refuses_the_copy
    a_promoted_standby_without_the_dead_letters_refuses_the_copy
    an_older_copy_of_the_files_refuses_the_copy
    an_older_copy_without_the_consumer_begins_at_the_oldest
    a_copy_that_can_not_be_written_holds_up_nothing
    a_removed_consumer_is_forgotten_in_the_copy
    a_copy_that_can_not_be_used_is_refused_before_anything_is_read
}

/// Where a copy is kept.
enum MirrorLocation {
    File(tempfile::TempDir),
    Database(Box<Database>),
}

impl MirrorLocation {
    fn file() -> Self {
        Self::File(tempfile::tempdir().expect("a folder"))
    }

    async fn database(version: Version) -> Self {
        Self::Database(Box::new(create_database(version).await))
    }

    fn path(&self) -> PathBuf {
        match self {
            Self::File(folder) => folder.path().join("copy.json"),
            Self::Database(_) => panic!("no file"),
        }
    }

    fn options(&self) -> WalConfig {
        match self {
            Self::File(_) => WalConfig::new().mirror_file(self.path()),
            Self::Database(database) => {
                WalConfig::new().mirror_database(PostgresConfig::new(database.url()))
            }
        }
    }
}

/// Both kinds, each with a cluster.
async fn create_both_kinds(version: Version) -> [(Cluster, MirrorLocation); 2] {
    [
        (Cluster::new(version).await, MirrorLocation::file()),
        (Cluster::new(version).await, MirrorLocation::database(version).await),
    ]
}

async fn start_consumer(
    cluster: &Cluster,
    place: &MirrorLocation,
    from: StartFrom,
) -> TestConsumer {
    let wal = cluster.open_wal(place.options()).await;
    wal.prepare().await.expect("the copy can be written");
    TestConsumer::from(wal, "sink", from).await
}

/// Stops like a relay that is shut down.
pub(crate) async fn stop_consumer(sink: TestConsumer) {
    sink.wal.relay_store().release(&sink.lease).await.expect("released");
}

async fn report(wal: &PostgresWal) -> MirrorReport {
    let report = wal.mirrors().await.pop().expect("there is one");
    assert_eq!(report.trouble, None);
    report
}

/// Waits until every copy has what the database has.
pub(crate) async fn wait_until_mirrored(sink: &TestConsumer) {
    let wait = Wait::new("the copies have all", PATIENCE);
    loop {
        let states = sink.wal.mirror_states();
        let behind: Vec<_> = states.into_iter().flat_map(|state| state.behind).collect();
        if behind.iter().all(|(_, behind)| behind.is_zero()) {
            return;
        }
        assert!(wait.pause_async().await.is_ok(), "{behind:?}");
    }
}

/// The place of the checkpoint in the database, as the server writes places.
pub(crate) async fn read_checkpoint_lsn(session: &Client) -> String {
    let sql = "SELECT ('x' || encode(substring(position FROM 11 FOR 8), 'hex'))::bit(64)::bigint
        FROM postrider.checkpoint WHERE consumer = 'sink' AND partition = 'wal'";
    let place = query_value::<i64>(session, sql).await & 0x00ff_ffff_ffff_ffff;
    format!("{:X}/{:X}", place >> 32, place & 0xffff_ffff)
}

/// Everything that a checkpoint is, but the outbox.
pub(crate) async fn lose_checkpoints(session: &Client) {
    let sql = "DELETE FROM postrider.checkpoint; DELETE FROM postrider.wal_base;
        DELETE FROM postrider.wal_after; DELETE FROM postrider.wal_recovery";
    session.batch_execute(sql).await.expect("deleted");
}

async fn drop_slot(session: &Client) {
    crate::wal_recorder::drop_slot(session).await;
}

async fn a_copy_is_kept_up_to_date_and_whole_at_a_clean_end(version: Version) {
    for (cluster, place) in create_both_kinds(version).await {
        let session = cluster.connect().await;
        cluster.append(&[("a", "0"), ("b", "1")]).await;
        let mut sink = start_consumer(&cluster, &place, StartFrom::Oldest).await;
        assert_eq!(sink.take(2).await, ["0", "1"]);
        wait_until_mirrored(&sink).await;
        let first = report(&sink.wal).await;
        let one = &first.consumers[0];
        assert_eq!(
            (one.consumer.as_str(), &one.place),
            ("sink", &read_checkpoint_lsn(&session).await)
        );
        assert!(one.age < Duration::from_secs(20), "{:?}", one.age);
        for number in 2..6 {
            cluster.append(&[("a", &number.to_string())]).await;
            sink.take(1).await;
        }
        let wal = sink.wal.clone();
        let consumer = sink.consumer.clone();
        // What was confirmed just now is in the copy when the lease is given back.
        stop_consumer(sink).await;
        assert_eq!(wal.mirror_states()[0].behind, [(consumer, Duration::ZERO)]);
        assert_eq!(report(&wal).await.consumers[0].place, read_checkpoint_lsn(&session).await);
    }
}

/// All of the checkpoint is gone, and so is the slot: exactly what was not confirmed comes,
/// although the sink was to begin now.
async fn what_the_database_lost_is_taken_from_the_copy(version: Version) {
    for ((cluster, place), slot) in create_both_kinds(version).await.into_iter().zip([false, true])
    {
        let session = cluster.connect().await;
        let mut first = start_consumer(&cluster, &place, StartFrom::Oldest).await;
        for number in 0..20 {
            cluster.append(&[("k", &number.to_string())]).await;
        }
        first.take(20).await;
        cluster.append(&[("k", "20"), ("k", "21")]).await;
        let batch = loop {
            let batch = first.next().await;
            if !batch.entries.is_empty() {
                break batch;
            }
        };
        first.confirm(batch.entries[0].position(), 1).await;
        wait_until_mirrored(&first).await;
        let stood = read_checkpoint_lsn(&session).await;
        drop(first);
        if slot {
            drop_slot(&session).await;
        }
        lose_checkpoints(&session).await;
        cluster.append(&[("k", "22")]).await;
        let mut second = start_consumer(&cluster, &place, StartFrom::Now).await;
        let begin = second.next().await;
        assert!(begin.entries.is_empty(), "first it becomes durable");
        second.confirm(&begin.position, 0).await;
        assert_eq!(read_checkpoint_lsn(&session).await, stood);
        assert_eq!(second.take(2).await, ["21", "22"]);
        second.expect_no_events(Duration::from_millis(300)).await;
        // As exact as before: without the slot, too.
        stop_consumer(second).await;
        drop_slot(&session).await;
        cluster.append(&[("k", "23")]).await;
        let mut third = start_consumer(&cluster, &place, StartFrom::Now).await;
        assert_eq!(third.take(1).await, ["23"]);
        third.expect_no_events(Duration::from_millis(300)).await;
    }
}

/// Two catch-ups end early, each of them somewhere else; then the checkpoint is lost.
async fn a_catch_up_that_was_interrupted_goes_on_from_the_copy(version: Version) {
    let cluster = Cluster::new(version).await;
    let place = MirrorLocation::file();
    let session = cluster.connect().await;
    let mut had = Vec::new();
    let mut number = 0;
    for life in 0..3 {
        for _ in 0..4 {
            cluster.append(&[("k", &number.to_string())]).await;
            number += 1;
        }
        let mut sink = start_consumer(&cluster, &place, StartFrom::Oldest).await;
        let batch = loop {
            let batch = sink.next().await;
            if batch.entries.is_empty() {
                sink.confirm(&batch.position, 0).await
            } else {
                break batch;
            }
        };
        let part = &batch.entries[..2];
        had.extend(payloads(&part.iter().map(|entry| record(entry).clone()).collect::<Vec<_>>()));
        sink.confirm(part[1].position(), 2).await;
        wait_until_mirrored(&sink).await;
        drop(sink);
        drop_slot(&session).await;
        if life == 2 {
            let sql = "SELECT count(*) FROM postrider.wal_recovery";
            assert!(query_value::<i64>(&session, sql).await > 0, "it was interrupted");
            lose_checkpoints(&session).await;
        }
    }
    let mut last = start_consumer(&cluster, &place, StartFrom::Now).await;
    had.extend(last.take(6).await);
    last.expect_no_events(Duration::from_millis(300)).await;
    had.sort_by_key(|payload| payload.parse::<u32>().expect("a number"));
    let all: Vec<String> = (0..number).map(|number| number.to_string()).collect();
    assert_eq!(had, all);
}

async fn an_outbox_that_was_made_anew_is_read_from_its_beginning(version: Version) {
    for (cluster, place) in create_both_kinds(version).await {
        let session = cluster.connect().await;
        let mut first = start_consumer(&cluster, &place, StartFrom::Oldest).await;
        cluster.append(&[("k", "0"), ("k", "1")]).await;
        first.take(2).await;
        stop_consumer(first).await;
        drop_slot(&session).await;
        let sql = "DROP SCHEMA postrider CASCADE; DROP PUBLICATION postrider_outbox";
        session.batch_execute(sql).await.expect("dropped");
        let store = open_store(&cluster.database.url()).await;
        let events = [event("k", "2"), event("k", "3")];
        let outbox = Outbox::new();
        let appended = store
            .transaction(move |tx| Box::pin(async move { outbox.append(tx, &events).await }))
            .await;
        appended.expect("append");
        let wal = PostgresWal::new(store, place.options()).expect("options");
        wal.prepare().await.expect("prepared");
        let mut second = TestConsumer::from(wal, "sink", StartFrom::Now).await;
        assert_eq!(second.take(2).await, ["2", "3"]);
        second.expect_no_events(Duration::from_millis(300)).await;
        wait_until_mirrored(&second).await;
        assert_eq!(
            report(&second.wal).await.consumers[0].place,
            read_checkpoint_lsn(&session).await
        );
    }
}

pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    tokio::task::spawn_blocking(work).await.expect("no panic")
}

/// A standby that has all that is written by now, and follows no more.
async fn create_detached_standby(primary: &Arc<Server>) -> Arc<Server> {
    let server = Arc::clone(primary);
    let standby = Arc::new(run_blocking(move || server.start_standby().expect("a standby")).await);
    wait_for_standby(primary, &standby);
    detach_standby(&standby);
    standby
}

async fn promote(standby: &Arc<Server>) {
    let own = Arc::clone(standby);
    run_blocking(move || own.promote().expect("promote")).await;
}

/// The database of a cluster on another server, and what is appended there.
struct OtherServer {
    url: String,
    session: Client,
}

impl OtherServer {
    async fn new(cluster: &Cluster, server: &Server) -> Self {
        let url = server.url("postgres", cluster.database.name());
        let session = open_session(&url).await;
        Self { url, session }
    }

    async fn append(&self, payload: &str) {
        let sql = format!("SELECT postrider.append('k', 't', 'T', '{payload}'::bytea)");
        self.session.execute(&sql, &[]).await.expect("append");
    }

    async fn start_consumer(&self, place: &MirrorLocation, from: StartFrom) -> TestConsumer {
        let store = open_store(&self.url).await;
        let wal = PostgresWal::new(store, place.options()).expect("options");
        wal.ready().await.expect("ready");
        TestConsumer::from(wal, "sink", from).await
    }
}

/// The standby has the seal, and then loses its checkpoints: only the copy tells.
async fn a_promoted_standby_that_has_the_seal_goes_on_from_the_copy(version: Version) {
    let cluster = Cluster::new(version).await;
    let place = MirrorLocation::file();
    let mut first = start_consumer(&cluster, &place, StartFrom::Oldest).await;
    cluster.append(&[("k", "0"), ("k", "1")]).await;
    first.take(2).await;
    stop_consumer(first).await;
    let standby = create_detached_standby(&cluster.server).await;
    promote(&standby).await;
    let there = OtherServer::new(&cluster, &standby).await;
    lose_checkpoints(&there.session).await;
    let mut second = there.start_consumer(&place, StartFrom::Oldest).await;
    there.append("new").await;
    assert_eq!(second.take(1).await, ["new"]);
    second.expect_no_events(Duration::from_millis(300)).await;
    wait_until_mirrored(&second).await;
    let report = report(&second.wal).await;
    assert_eq!(report.consumers[0].timeline, 2, "the copy follows");
}

/// Older files go on under the same timeline, pass the copy's place, and fail over. The history of
/// timelines then has the copy's place, with other transactions.
async fn a_promoted_standby_of_older_files_refuses_the_copy(version: Version) {
    let cluster = Cluster::new(version).await;
    let file = MirrorLocation::file();
    let database = MirrorLocation::database(version).await;
    let both = database.options().mirror_file(file.path());
    let wal = cluster.open_wal(both.clone()).await;
    wal.prepare().await.expect("the copies can be written");
    let mut first = TestConsumer::new(wal, "sink").await;
    cluster.append(&[("k", "0")]).await;
    first.take(1).await;
    wait_until_mirrored(&first).await;
    let server = Arc::clone(&cluster.server);
    let backup = Arc::new(run_blocking(move || server.restore_backup().expect("a copy")).await);
    for number in 1..40 {
        cluster.append(&[("k", &number.to_string())]).await;
    }
    first.take(39).await;
    stop_consumer(first).await;
    let restored = OtherServer::new(&cluster, &backup).await;
    let new: Vec<String> = (0..20).map(|number| format!("new {number}")).collect();
    for payload in &new {
        restored.append(payload).await;
    }
    restored.session.execute("SELECT pg_switch_wal()", &[]).await.expect("switch");
    let standby = create_detached_standby(&backup).await;
    promote(&standby).await;
    let store = open_store(&OtherServer::new(&cluster, &standby).await.url).await;
    let wal = PostgresWal::new(store, both).expect("options");
    assert_eq!(TestConsumer::new(wal, "sink").await.take(20).await, new);
}

/// A standby that has one event whose checkpoint was copied, and five that nobody has had.
async fn create_lagging_standby(cluster: &Cluster, first: &mut TestConsumer) -> Arc<Server> {
    cluster.append(&[("k", "0")]).await;
    first.take(1).await;
    wait_until_mirrored(first).await;
    for number in 1..6 {
        cluster.append(&[("k", &number.to_string())]).await;
    }
    create_detached_standby(&cluster.server).await
}

/// Reads five events, and returns the last one's position.
async fn read_five_events(sink: &mut TestConsumer) -> Position {
    let mut last = None;
    let mut count = 0;
    while count < 5 {
        let batch = sink.next().await;
        count += batch.entries.len();
        last = batch.entries.last().map(|entry| entry.position().clone()).or(last);
    }
    last.expect("there were some")
}

/// The events are on the standby, and the letter that one of them became is not.
async fn a_promoted_standby_without_the_dead_letters_refuses_the_copy(version: Version) {
    let cluster = Cluster::new(version).await;
    let place = MirrorLocation::file();
    let mut first = start_consumer(&cluster, &place, StartFrom::Oldest).await;
    let standby = create_lagging_standby(&cluster, &mut first).await;
    let last = read_five_events(&mut first).await;
    let tally = Tally { published: 4, parked: 1, filtered: 0 };
    first.wal.advance(&first.lease, &first.consumer, &last, tally).await.expect("advanced");
    wait_until_mirrored(&first).await;
    drop(first);
    promote(&standby).await;
    let there = OtherServer::new(&cluster, &standby).await;
    let mut second = there.start_consumer(&place, StartFrom::Oldest).await;
    assert_eq!(second.take(5).await, ["1", "2", "3", "4", "5"]);
}

/// What was confirmed is not on the standby; events that are appended there have the same
/// transaction ids and numbers, and nobody has had them.
async fn a_promoted_standby_without_the_place_refuses_the_copy(version: Version) {
    let cluster = Cluster::new(version).await;
    let place = MirrorLocation::file();
    let mut first = start_consumer(&cluster, &place, StartFrom::Oldest).await;
    cluster.append(&[("k", "0")]).await;
    first.take(1).await;
    let standby = create_detached_standby(&cluster.server).await;
    for number in 1..40 {
        cluster.append(&[("k", &number.to_string())]).await;
    }
    first.take(39).await;
    wait_until_mirrored(&first).await;
    drop(first);
    promote(&standby).await;
    let there = OtherServer::new(&cluster, &standby).await;
    let new: Vec<String> = (0..20).map(|number| format!("new {number}")).collect();
    for payload in &new {
        there.append(payload).await;
    }
    let mut second = there.start_consumer(&place, StartFrom::Oldest).await;
    let mut had = second.take(20).await;
    // What was confirmed last may not have reached the standby either.
    if had[0] == "0" {
        had.remove(0);
        had.extend(second.take(1).await);
    }
    assert_eq!(had, new);
    second.expect_no_events(Duration::from_millis(300)).await;
    wait_until_mirrored(&second).await;
    assert_eq!(report(&second.wal).await.consumers[0].timeline, 2, "the refused one is replaced");
}

/// The same on one timeline: a backup of the files goes on under the same number.
async fn an_older_copy_of_the_files_refuses_the_copy(version: Version) {
    let cluster = Cluster::new(version).await;
    let place = MirrorLocation::file();
    let mut first = start_consumer(&cluster, &place, StartFrom::Oldest).await;
    cluster.append(&[("k", "0")]).await;
    first.take(1).await;
    wait_until_mirrored(&first).await;
    let server = Arc::clone(&cluster.server);
    let backup = Arc::new(run_blocking(move || server.restore_backup().expect("a copy")).await);
    for number in 1..40 {
        cluster.append(&[("k", &number.to_string())]).await;
    }
    first.take(39).await;
    wait_until_mirrored(&first).await;
    drop(first);
    let there = OtherServer::new(&cluster, &backup).await;
    let new: Vec<String> = (0..20).map(|number| format!("new {number}")).collect();
    for payload in &new {
        there.append(payload).await;
    }
    // So that its log goes beyond the copy's place.
    for _ in 0..2 {
        there.session.execute("SELECT pg_switch_wal()", &[]).await.expect("switch");
    }
    let mut second = there.start_consumer(&place, StartFrom::Oldest).await;
    assert_eq!(second.take(20).await, new);
    second.expect_no_events(Duration::from_millis(300)).await;
    // The refused one is replaced, though it was further.
    wait_until_mirrored(&second).await;
    assert_eq!(
        report(&second.wal).await.consumers[0].place,
        read_checkpoint_lsn(&there.session).await
    );
}

/// A backup of the files from before the consumer's first checkpoint.
async fn an_older_copy_without_the_consumer_begins_at_the_oldest(version: Version) {
    let cluster = Cluster::new(version).await;
    let place = MirrorLocation::file();
    let server = Arc::clone(&cluster.server);
    let backup = Arc::new(run_blocking(move || server.restore_backup().expect("a copy")).await);
    let mut first = start_consumer(&cluster, &place, StartFrom::Oldest).await;
    for number in 0..30 {
        cluster.append(&[("k", &number.to_string())]).await;
    }
    first.take(30).await;
    wait_until_mirrored(&first).await;
    drop(first);
    let there = OtherServer::new(&cluster, &backup).await;
    there.append("new 0").await;
    there.append("new 1").await;
    let publication = "CREATE PUBLICATION postrider_outbox FOR TABLE ONLY postrider.outbox
        WITH (publish = 'insert', publish_via_partition_root = true)";
    there.session.batch_execute(publication).await.expect("made");
    let mut second = there.start_consumer(&place, StartFrom::Now).await;
    assert_eq!(second.take(2).await, ["new 0", "new 1"]);
    second.expect_no_events(Duration::from_millis(300)).await;
}

async fn a_copy_that_can_not_be_written_holds_up_nothing(version: Version) {
    let cluster = Cluster::new(version).await;
    let place = MirrorLocation::file();
    let session = cluster.connect().await;
    let MirrorLocation::File(folder) = &place else { panic!("a file") };
    let home = folder.path().join("home");
    std::fs::create_dir(&home).expect("made");
    let options = WalConfig::new().mirror_file(home.join("copy.json"));
    let wal = cluster.open_wal(options).await;
    wal.prepare().await.expect("ready");
    let mut sink = TestConsumer::from(wal, "sink", StartFrom::Oldest).await;
    cluster.append(&[("k", "0")]).await;
    sink.take(1).await;
    wait_until_mirrored(&sink).await;
    let away = folder.path().join("away");
    std::fs::rename(&home, &away).expect("renamed");
    let began = Instant::now();
    let mut number = 0;
    // Long enough for a writing to have failed.
    while sink.wal.mirror_states()[0].behind[0].1 < Duration::from_millis(1_500) {
        number += 1;
        cluster.append(&[("k", &number.to_string())]).await;
        assert_eq!(sink.take(1).await, [number.to_string()]);
        assert!(began.elapsed() < PATIENCE, "it is not reported as behind");
    }
    assert!(!home.exists());
    std::fs::rename(&away, &home).expect("renamed");
    wait_until_mirrored(&sink).await;
    assert_eq!(report(&sink.wal).await.consumers[0].place, read_checkpoint_lsn(&session).await);
}

async fn a_removed_consumer_is_forgotten_in_the_copy(version: Version) {
    for (cluster, place) in create_both_kinds(version).await {
        let mut first = start_consumer(&cluster, &place, StartFrom::Oldest).await;
        cluster.append(&[("k", "0")]).await;
        first.take(1).await;
        let wal = first.wal.clone();
        let consumer = first.consumer.clone();
        stop_consumer(first).await;
        assert_eq!(report(&wal).await.consumers.len(), 1);
        let other = cluster.open_wal(place.options()).await;
        assert!(other.remove_consumer(&consumer, None).await.expect("removed"));
        assert_eq!(report(&wal).await.consumers, []);
        assert!(!other.remove_consumer(&consumer, None).await.expect("removed"));
        drop(wal);
        // It begins anew, where its `from` says.
        let mut second = start_consumer(&cluster, &place, StartFrom::Now).await;
        let begin = second.next().await;
        second.confirm(&begin.position, 0).await;
        cluster.append(&[("k", "1")]).await;
        assert_eq!(second.take(1).await, ["1"]);
    }
}

async fn a_copy_that_can_not_be_used_is_refused_before_anything_is_read(version: Version) {
    let cluster = Cluster::new(version).await;
    let place = MirrorLocation::file();
    let refused = async |options: WalConfig, says: &[&str]| {
        let error = cluster.open_wal(options).await.ready().await.expect_err("refused");
        let text = error.chain();
        for part in says {
            assert!(text.contains(part), "{part}: {text}");
        }
    };
    cluster.open_wal(WalConfig::new()).await.prepare().await.expect("a publication");
    std::fs::write(place.path(), "{\"format\": \"a diary\", \"version\": 1}").expect("written");
    refused(place.options(), &["copy.json", "\"a diary\"", "move the file away"]).await;
    let nowhere = WalConfig::new().mirror_file("/nowhere/at/all/copy.json");
    refused(nowhere, &["/nowhere/at/all/copy.json", "remove it from [source]"]).await;
    let own = PostgresConfig::new(cluster.database.url());
    refused(WalConfig::new().mirror_database(own), &["the source's own database"]).await;
    let silent = PostgresConfig::new("postgres://someone:hidden@127.0.0.1:1/shop");
    let options = WalConfig::new().mirror_database(silent);
    refused(options, &["the database at 127.0.0.1:1", "can't be used"]).await;
    // A role that may not make the table, and may not use it once it is there.
    let MirrorLocation::Database(second) = MirrorLocation::database(version).await else {
        panic!("a database")
    };
    let role = format!("plain_{}", second.name());
    second.psql(&format!("create role {role} login")).expect("psql");
    let plain = || {
        let options = PostgresConfig::new(second.url_as(&role, None));
        WalConfig::new().mirror_database(options)
    };
    refused(plain(), &["permission denied"]).await;
    let made = WalConfig::new().mirror_database(PostgresConfig::new(second.url()));
    cluster.open_wal(made).await.ready().await.expect("made");
    refused(plain(), &["GRANT SELECT, INSERT, UPDATE, DELETE"]).await;
    let granted = format!(
        "grant usage on schema postrider to {role};
         grant select, insert, update, delete on postrider.wal_checkpoint_mirror to {role}"
    );
    second.psql(&granted).expect("psql");
    cluster.open_wal(plain()).await.ready().await.expect("it may");
    second.psql(&format!("drop owned by {role}; drop role {role}")).expect("psql");
}
