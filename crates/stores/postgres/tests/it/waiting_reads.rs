//! Reads that wait for a lock leave connections to the leases and the checkpoints.

use std::time::Duration;

use futures_util::future::try_join_all;
use postrider_core::{Checkpoints, Feed, Leases, Position, Renewal, Tally};
use postrider_servers::postgres::Version;
use postrider_servers::wait::DEADLINE;

use crate::support::{Fixture, TTL, consumer, event, group, p, relay_id, renew, wait_until_true};

#[tokio::test(flavor = "multi_thread")]
async fn leases_and_checkpoints_go_on_while_reads_wait_for_a_lock() {
    for (connections, for_reads) in [(2, 1), (3, 2), (4, 2), (8, 6)] {
        // No read ends by itself before the test's deadline.
        let fixture = Fixture::with(Version::V15, |config| {
            let config = config.partitions(1).connections(connections);
            config.statement_timeout(Duration::from_secs(3_600))
        })
        .await;
        let store = &fixture.store;
        let (only, sink) = (p(0, 1), consumer("sink"));
        fixture.append(vec![event("k", "1")]).await;
        let last = fixture.read_records(&only).await.remove(0).position;
        let first = fixture.acquire(&only, "relay").await;
        store.advance(&first, &sink, &Position::START, Tally::default()).await.expect("begun");
        let [holder, observer] = [fixture.connect().await, fixture.connect().await];
        holder.batch_execute("BEGIN; LOCK TABLE postrider.outbox").await.expect("locked");

        let reads = try_join_all((0..20).map(|_| store.progress()));
        let work = async {
            let are_waiting = format!(
                "SELECT count(*) >= {for_reads} FROM pg_stat_activity
                WHERE datname = current_database() AND wait_event = 'relation'"
            );
            wait_until_true(&observer, &are_waiting).await;
            store.join(&group(), &relay_id("relay"), TTL).await.expect("joined");
            let lease = fixture.acquire(&only, "relay").await;
            assert_eq!(renew(store, &[&lease]).await.expect("asked"), [Renewal::Renewed]);
            store.advance(&lease, &sink, &last, Tally::default()).await.expect("moved");
            store.release(&lease).await.expect("released");
            store.leave(&group(), &relay_id("relay")).await.expect("left");
            holder.batch_execute("ROLLBACK").await.expect("unlocked");
        };
        let both = tokio::time::timeout(DEADLINE, async { tokio::join!(reads, work) });
        both.await.expect("no call waits for the reads").0.expect("the reads end too");
        store.head(&only).await.expect("the connections are free again");
    }
}
