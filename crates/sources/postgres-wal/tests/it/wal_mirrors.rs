//! Several mirrors of the checkpoints: which copy counts when they differ, and what one that is
//! stale, damaged, foreign or unreachable does to delivery and to the others.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::*;
use postrider_servers::postgres::Version;
use postrider_servers::proxy::Proxy;
use postrider_servers::wait::Wait;
use postrider_source_postgres_wal::{MirrorState, MirrorTargets, PostgresWal, WalConfig};
use postrider_store_postgres::PostgresConfig;

use crate::support::*;
use crate::wal_mirror::{
    lose_checkpoints, read_checkpoint_lsn, run_blocking, stop_consumer, wait_until_mirrored,
};
use crate::wal_recorder::drop_slot;
use crate::wal_support::*;

on_both_versions! {
    the_furthest_copy_counts_and_a_stale_one_only_repeats
    a_stale_copy_of_this_history_counts_before_a_further_one_of_another
    damaged_foreign_and_unreachable_mirrors_are_left_out
    a_silent_mirror_holds_back_neither_delivery_nor_the_others
    a_sink_does_not_begin_now_while_an_unread_mirror_may_know_it
    the_start_needs_one_usable_mirror
    a_removal_reaches_the_other_mirrors_and_names_the_one_it_missed
}

const CLOSED_PORT: &str = "postgres://someone:hidden@127.0.0.1:1/shop";

/// File mirrors, each in a folder that can be taken away.
struct MirrorFiles(tempfile::TempDir);

impl MirrorFiles {
    fn create(names: &[&str]) -> (Self, MirrorTargets) {
        let files = Self(tempfile::tempdir().expect("a folder"));
        let mut targets = MirrorTargets::default();
        for name in names {
            std::fs::create_dir(files.0.path().join(name)).expect("made");
            targets = targets.file(*name, files.path(name));
        }
        (files, targets)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name).join("copy.json")
    }

    /// Takes the folder away, like a volume that is not mounted.
    fn unmount(&self, name: &str) {
        let folder = self.0.path().join(name);
        std::fs::rename(&folder, folder.with_extension("away")).expect("renamed");
    }

    fn mount(&self, name: &str) {
        let folder = self.0.path().join(name);
        std::fs::rename(folder.with_extension("away"), &folder).expect("renamed");
    }
}

async fn prepare(url: &str, targets: &MirrorTargets) -> PostgresWal {
    let options = WalConfig::new().mirrors(targets.clone());
    let wal = PostgresWal::new(open_store(url).await, options).expect("options");
    wal.prepare().await.expect("one mirror is usable");
    wal
}

async fn start(cluster: &Cluster, targets: &MirrorTargets, from: StartFrom) -> TestConsumer {
    TestConsumer::from(prepare(&cluster.database.url(), targets).await, "sink", from).await
}

async fn deliver(cluster: &Cluster, sink: &mut TestConsumer, payload: &str) {
    cluster.append(&[("k", payload)]).await;
    assert_eq!(sink.take(1).await, [payload]);
}

async fn wait_for(wal: &PostgresWal, name: &str, is_met: fn(&MirrorState) -> bool) {
    let wait = Wait::new(name, 2 * PATIENCE);
    while !wal.mirror_states().iter().any(|state| state.name == name && is_met(state)) {
        assert!(wait.pause_async().await.is_ok(), "{name}: {:?}", wal.mirror_states());
    }
}

fn is_current(state: &MirrorState) -> bool {
    state.trouble.is_none() && state.behind.iter().all(|(_, behind)| behind.is_zero())
}

fn is_failing(state: &MirrorState) -> bool {
    state.trouble.is_some()
}

async fn the_furthest_copy_counts_and_a_stale_one_only_repeats(version: Version) {
    for (is_fresh_lost, expected) in [(false, &["3"][..]), (true, &["1", "2", "3"])] {
        let cluster = Cluster::new(version).await;
        let (files, targets) = MirrorFiles::create(&["a", "fresh", "z"]);
        let mut first = start(&cluster, &targets, StartFrom::Oldest).await;
        deliver(&cluster, &mut first, "0").await;
        wait_until_mirrored(&first).await;
        ["a", "z"].into_iter().for_each(|name| files.unmount(name));
        deliver(&cluster, &mut first, "1").await;
        for name in ["a", "z"] {
            wait_for(&first.wal, name, is_failing).await;
        }
        // This one's seal is the last to be written, and must leave the others in place.
        deliver(&cluster, &mut first, "2").await;
        wait_for(&first.wal, "fresh", is_current).await;
        drop(first);
        let session = cluster.connect().await;
        lose_checkpoints(&session).await;
        drop_slot(&session).await;
        ["a", "z"].into_iter().for_each(|name| files.mount(name));
        if is_fresh_lost {
            std::fs::remove_file(files.path("fresh")).expect("removed");
        }
        cluster.append(&[("k", "3")]).await;
        let mut second = start(&cluster, &targets, StartFrom::Now).await;
        assert_eq!(second.take(expected.len()).await, expected);
        second.expect_no_events(Duration::from_millis(300)).await;
        wait_until_mirrored(&second).await;
        for report in second.wal.mirrors().await {
            assert_eq!(
                report.consumers[0].place,
                read_checkpoint_lsn(&session).await,
                "{}",
                report.name
            );
        }
    }
}

/// After a restore, new events have the transaction ids that the further copies count as delivered.
async fn a_stale_copy_of_this_history_counts_before_a_further_one_of_another(version: Version) {
    let cluster = Cluster::new(version).await;
    let (files, targets) = MirrorFiles::create(&["further", "stale", "unread"]);
    let mut first = start(&cluster, &targets, StartFrom::Oldest).await;
    deliver(&cluster, &mut first, "0").await;
    wait_until_mirrored(&first).await;
    files.unmount("stale");
    let server = Arc::clone(&cluster.server);
    let backup = run_blocking(move || server.restore_backup().expect("a copy")).await;
    for number in 1..20 {
        deliver(&cluster, &mut first, &number.to_string()).await;
    }
    // So that these copies stay further than any checkpoint of the restored database.
    cluster.connect().await.execute("SELECT pg_switch_wal()", &[]).await.expect("switch");
    deliver(&cluster, &mut first, "20").await;
    for name in ["further", "unread"] {
        wait_for(&first.wal, name, is_current).await;
    }
    drop(first);
    files.mount("stale");
    files.unmount("unread");
    let url = backup.url("postgres", cluster.database.name());
    let session = open_session(&url).await;
    lose_checkpoints(&session).await;
    let new = ["new 0", "new 1", "new 2"];
    for payload in new {
        let sql = format!("SELECT postrider.append('k', 't', 'T', '{payload}'::bytea)");
        session.execute(&sql, &[]).await.expect("append");
    }
    let mut second =
        TestConsumer::from(prepare(&url, &targets).await, "sink", StartFrom::Now).await;
    assert_eq!(second.take(3).await, new);
    files.mount("unread");
    wait_until_mirrored(&second).await;
    for report in second.wal.mirrors().await {
        assert_eq!(
            report.consumers[0].place,
            read_checkpoint_lsn(&session).await,
            "{}",
            report.name
        );
    }
}

async fn damaged_foreign_and_unreachable_mirrors_are_left_out(version: Version) {
    let cluster = Cluster::new(version).await;
    let other = create_database(version).await;
    let session = cluster.connect().await;
    let (files, targets) = MirrorFiles::create(&["changed", "foreign", "good", "torn"]);
    let targets = targets.database("row", PostgresConfig::new(other.url()));
    let mut first = start(&cluster, &targets, StartFrom::Oldest).await;
    // The checkpoint has a base once an event has come from the stream.
    for payload in ["first", "0"] {
        deliver(&cluster, &mut first, payload).await;
    }
    wait_until_mirrored(&first).await;
    drop(first);
    cluster.append(&[("k", "1")]).await;
    drop_slot(&session).await;
    // Still valid JSON with a valid seal, and it claims the event that nobody has had.
    let text = std::fs::read_to_string(files.path("changed")).expect("read");
    let mut json: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    let copy = &mut json["consumers"]["sink"];
    copy["lsn"] = query_value::<String>(&session, "SELECT pg_current_wal_lsn()::text").await.into();
    let snapshot = query_value::<String>(&session, "SELECT pg_current_snapshot()::text").await;
    copy["base"]["snapshot"] = snapshot.into();
    other
        .psql(&format!("UPDATE postrider.wal_checkpoint_mirror SET standing = '{copy}'"))
        .expect("set");
    std::fs::write(files.path("changed"), json.to_string()).expect("written");
    std::fs::write(files.path("torn"), &text[..text.len() / 2]).expect("written");
    let foreign = text.replace(cluster.database.name(), "another");
    std::fs::write(files.path("foreign"), &foreign).expect("written");
    lose_checkpoints(&session).await;

    let targets = targets.database("unreachable", PostgresConfig::new(CLOSED_PORT));
    let wal = cluster.open_wal(WalConfig::new().mirrors(targets)).await;
    let reports = wal.mirrors().await;
    let mut second = TestConsumer::from(wal, "sink", StartFrom::Now).await;
    cluster.append(&[("k", "2")]).await;
    assert_eq!(second.take(2).await, ["1", "2"]);
    wait_for(&second.wal, "good", is_current).await;
    assert_eq!(std::fs::read_to_string(files.path("foreign")).expect("read"), foreign);
    assert!(!format!("{reports:?}").contains("hidden"));
    for (name, says) in [
        ("changed", "the copy of \"sink\" is damaged"),
        ("foreign", "of database \"another\""),
        ("row", "is damaged; delete that row"),
        ("torn", "can't be read"),
        ("unreachable", "127.0.0.1:1"),
    ] {
        let report = reports.iter().find(|report| report.name == name).expect(name);
        assert!(report.trouble.as_ref().is_some_and(|why| why.contains(says)), "{report:?}");
    }
}

/// The mirror is silent from the start, so its table does not exist yet.
async fn a_silent_mirror_holds_back_neither_delivery_nor_the_others(version: Version) {
    let cluster = Cluster::new(version).await;
    cluster.server.psql("postgres", "CREATE DATABASE second").expect("made");
    let port = cluster.server.port();
    let proxy = Proxy::start(SocketAddr::from(([127, 0, 0, 1], port))).expect("a proxy");
    let url = format!("postgres://postgres@127.0.0.1:{}/second", proxy.port());
    let (_files, targets) = MirrorFiles::create(&["local"]);
    let targets = targets.database("far", PostgresConfig::new(url));
    proxy.freeze();
    let mut sink = start(&cluster, &targets, StartFrom::Oldest).await;
    for payload in ["0", "1"] {
        deliver(&cluster, &mut sink, payload).await;
        wait_for(&sink.wal, "local", is_current).await;
    }
    let far = sink.wal.mirror_states().remove(0);
    assert!(is_failing(&far) && !far.behind[0].1.is_zero(), "{far:?}");
    proxy.thaw();
    wait_for(&sink.wal, "far", is_current).await;
    let place = read_checkpoint_lsn(&cluster.connect().await).await;
    assert_eq!(sink.wal.mirrors().await[0].consumers[0].place, place);
}

async fn a_sink_does_not_begin_now_while_an_unread_mirror_may_know_it(version: Version) {
    let cluster = Cluster::new(version).await;
    let (files, targets) = MirrorFiles::create(&["emptied", "knowing"]);
    let mut first = start(&cluster, &targets, StartFrom::Oldest).await;
    deliver(&cluster, &mut first, "0").await;
    wait_until_mirrored(&first).await;
    drop(first);
    lose_checkpoints(&cluster.connect().await).await;
    cluster.append(&[("k", "1")]).await;
    std::fs::remove_file(files.path("emptied")).expect("removed");
    files.unmount("knowing");
    let wal = prepare(&cluster.database.url(), &targets).await;
    let opened = wal.open(&consumer("sink"), &partition(), StartFrom::Now).await;
    let text = opened.err().expect("it would pass over an event").chain();
    assert!(text.contains("mirror knowing (file "), "{text}");
    let opened = wal.open(&consumer("sink"), &partition(), StartFrom::Oldest).await;
    drop(opened.expect("from the oldest, nothing is passed over"));
    drop(wal);
    files.mount("knowing");
    assert_eq!(start(&cluster, &targets, StartFrom::Now).await.take(1).await, ["1"]);
}

async fn the_start_needs_one_usable_mirror(version: Version) {
    let cluster = Cluster::new(version).await;
    let (files, targets) = MirrorFiles::create(&["local"]);
    let targets = targets.database("far", PostgresConfig::new(CLOSED_PORT));
    let targets = targets.database("own", PostgresConfig::new(cluster.database.url()));
    let wal = prepare(&cluster.database.url(), &targets).await;
    assert_eq!(wal.mirror_states().iter().map(is_failing).collect::<Vec<_>>(), [true, false, true]);
    files.unmount("local");
    let text = wal.ready().await.expect_err("none is usable").chain();
    for part in ["mirror far (the database at 127.0.0.1:1)", "mirror local (file ", "mirror own ("]
    {
        assert!(text.contains(part) && !text.contains("hidden"), "{part}: {text}");
    }
}

async fn a_removal_reaches_the_other_mirrors_and_names_the_one_it_missed(version: Version) {
    let cluster = Cluster::new(version).await;
    let (files, targets) = MirrorFiles::create(&["a", "b"]);
    let mut first = start(&cluster, &targets, StartFrom::Oldest).await;
    deliver(&cluster, &mut first, "0").await;
    wait_until_mirrored(&first).await;
    stop_consumer(first).await;
    files.unmount("a");
    let wal = cluster.open_wal(WalConfig::new().mirrors(targets)).await;
    let text =
        wal.remove_consumer(&consumer("sink"), None).await.expect_err("one is missed").chain();
    assert!(text.contains("from mirror a (") && text.contains("repeat the command"), "{text}");
    files.mount("a");
    let count = async || Vec::from_iter(wal.mirrors().await.iter().map(|one| one.consumers.len()));
    assert_eq!(count().await, [1, 0]);
    assert!(wal.remove_consumer(&consumer("sink"), None).await.expect("removed"));
    assert_eq!(count().await, [0, 0]);
}
