//! Runs many writers while the slot is dropped or invalidated at random: no event is missing, no
//! confirmed event repeats, and each key's order holds.
//!
//! `POSTRIDER_WAL_SCHEDULES` sets the number of schedules, and `POSTRIDER_WAL_SEED` the first seed.

use std::sync::Arc;
use std::time::Duration;

use postrider_app::Outbox;
use postrider_core::*;
use postrider_servers::postgres::{Options, Server, Version};
use postrider_store_postgres::PostgresStore;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_postgres::Client;

use crate::support::*;
use crate::wal_recorder::*;
use crate::wal_support::*;

on_both_versions! {
    a_slot_may_be_lost_at_any_moment
}

const WRITERS: u64 = 8;
const KEYS: u64 = 6;
const TRANSACTIONS: u64 = 25;
const STEPS: usize = 12;

pub(crate) fn read_env_number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// Transactions open and end in any order, the process ends at any place.
async fn a_slot_may_be_lost_at_any_moment(version: Version) {
    let options = Options::new(version)
        .setting("max_slot_wal_keep_size = 1MB")
        .setting("wal_keep_size = 0")
        .setting("autovacuum = off");
    let launched = tokio::task::spawn_blocking(move || options.launch().expect("a server"));
    let server = Arc::new(launched.await.expect("it does not panic"));
    let first = read_env_number("POSTRIDER_WAL_SEED", 1);
    for seed in first..first + read_env_number("POSTRIDER_WAL_SCHEDULES", 2) {
        println!("seed {seed}");
        schedule(Arc::clone(&server), seed).await;
    }
}

async fn schedule(server: Arc<Server>, seed: u64) {
    let cluster = Cluster::on_server(server).await;
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(write(cluster.store.clone(), seed, writer));
    }
    let mut rng = StdRng::seed_from_u64(seed);
    let mut recorder = RecordingConsumer::new(cluster.database.url());
    let session = cluster.connect().await;
    let mut steps = Vec::new();
    while steps.len() < STEPS || !writers.is_empty() {
        consume_batches(&mut recorder, &mut rng).await;
        steps.push(inject_fault(&mut recorder, &mut rng, &session).await);
        while writers.try_join_next().is_some() {}
    }
    println!("  {steps:?}");
    recorder.verify(&session).await;
    let catch_ups = recorder.wal().await.counts().catch_ups;
    println!("  {} came; {catch_ups} catch-ups in the last life", recorder.had.len());
    recorder.end();
    drop_slot(&session).await;
}

async fn write(store: PostgresStore, seed: u64, writer: u64) {
    let mut rng = StdRng::seed_from_u64(seed * 1_000 + writer);
    for n in 0..TRANSACTIONS {
        let count = rng.random_range(1..=4);
        let events: Vec<_> = (0..count)
            .map(|i| {
                let key = format!("key {}", rng.random_range(0..KEYS));
                event(&key, &format!("{writer}-{n}-{i}"))
            })
            .collect();
        let hold = Duration::from_millis(rng.random_range(0..2) * rng.random_range(0..60));
        let is_kept = rng.random_range(0..5) != 0;
        let outbox = Outbox::new();
        let done: Result<()> = store
            .transaction(move |tx| {
                Box::pin(async move {
                    outbox.append(tx, &events).await?;
                    sleep(hold).await;
                    if is_kept { Ok(()) } else { Err(Error::permanent("rolled back")) }
                })
            })
            .await;
        if let Err(error) = done {
            assert!(!is_kept || error.kind() == ErrorKind::Transient, "{}", error.chain());
        }
        sleep(Duration::from_millis(rng.random_range(0..40))).await;
    }
}

/// A few batches, of which any part is confirmed; many waits are given up early.
async fn consume_batches(recorder: &mut RecordingConsumer, rng: &mut StdRng) {
    for _ in 0..rng.random_range(1..16) {
        let within = Duration::from_millis([1, 5, 40, 200][rng.random_range(0..4)]);
        let came = recorder.step(within, rng.random_range(1..30)).await;
        match rng.random_range(0..4) {
            0 => {
                let count = rng.random_range(0..=recorder.unconfirmed());
                recorder.confirm(count).await;
            }
            1 => recorder.confirm_all().await,
            // A reader may have to wait for what is under way.
            _ if !came && rng.random_range(0..2) == 0 => recorder.confirm_all().await,
            _ => {}
        }
    }
}

/// Ends the connections that read the table under a snapshot.
const END_CATCH_UPS: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE query LIKE 'SELECT e.xid, %'";
const END_STREAM: &str = "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots
    WHERE active_pid IS NOT NULL";

async fn inject_fault(
    recorder: &mut RecordingConsumer,
    rng: &mut StdRng,
    session: &Client,
) -> &'static str {
    match rng.random_range(0..9) {
        0 => {
            recorder.end();
            "end"
        }
        1 => {
            recorder.end();
            drop_slot(session).await;
            "end, drop"
        }
        2 => {
            recorder.end();
            invalidate_slot(session).await;
            "end, give up"
        }
        3 => {
            drop_slot(session).await;
            "drop"
        }
        4 => {
            invalidate_slot(session).await;
            "give up"
        }
        5 => {
            for _ in 0..rng.random_range(1..4) {
                recorder.end();
                drop_slot(session).await;
                consume_few(recorder, rng).await;
            }
            "end in catch-up, drop, again"
        }
        6 => {
            drop_slot(session).await;
            consume_few(recorder, rng).await;
            if rng.random_range(0..2) == 0 {
                drop_slot(session).await;
            }
            session.execute(END_CATCH_UPS, &[]).await.expect("terminate");
            "end of the catch-up's connection"
        }
        7 => {
            session.execute(END_STREAM, &[]).await.expect("terminate");
            "end of the stream's connection"
        }
        _ => {
            recorder.end();
            drop_slot(session).await;
            consume_few(recorder, rng).await;
            recorder.end();
            "end in catch-up"
        }
    }
}

/// Takes little, and confirms a part of it.
async fn consume_few(recorder: &mut RecordingConsumer, rng: &mut StdRng) {
    for _ in 0..rng.random_range(1..5) {
        if !recorder.step(Duration::from_millis(300), rng.random_range(1..9)).await {
            recorder.confirm_all().await;
        }
        if rng.random_range(0..2) == 0 {
            let count = rng.random_range(0..=recorder.unconfirmed());
            recorder.confirm(count).await;
        }
    }
}
