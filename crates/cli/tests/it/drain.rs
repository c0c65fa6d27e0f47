//! A backlog of many chunks, which the feed reads ahead, while its relay is killed again and again.

use std::collections::BTreeSet;

use postrider_servers::postgres::{Version, shared};
use rustix::process::Signal;

use crate::harness::{Home, eventually};

const EVENTS: usize = 33_000;
const KEYS: usize = 500;
const KILLS: u64 = 10;

#[test]
#[ignore = "needs: postgres"]
fn a_drain_that_is_killed_ten_times_loses_and_reorders_nothing() {
    let database = shared(Version::V15).expect("a database");
    let home = Home::new();
    let text = format!(
        "[source]\nkind = 'postgres-feed'\nurl = '{}'\n[relay]\ncheckpoint_every = '10ms'\n\
         [[sink]]\nkind = 'jsonl'\npath = 'out'",
        database.url()
    );
    home.write("postrider.toml", text);
    home.postrider(&["init"]).expect(0);
    let size = || home.path("out").metadata().map_or(0, |file| file.len());
    let mut appended = 0;
    for _ in 0..KILLS {
        // Each relay finds at least three chunks, however far the last one got.
        let first = appended;
        appended += EVENTS / KILLS as usize;
        let fill = format!(
            "INSERT INTO postrider.outbox (key, topic, type, content_type, payload)
            SELECT n % {KEYS}, 't', 'T', 'application/json', format('\"#%s#\"', n)::bytea
            FROM generate_series({first}, {appended} - 1) AS n"
        );
        database.psql(&fill).expect("appended");
        let before = size();
        let relay = home.start(&["run", "--admin", "127.0.0.1:0"]);
        eventually("the drain is under way", || (size() > before + 300_000).then_some(()));
        relay.send_signal(Signal::KILL);
        assert_eq!(relay.wait_for_exit(), None);
        // This spares the wait for the dead relay's leases.
        let release = "UPDATE postrider.lease SET released = true; DELETE FROM postrider.relay";
        eventually("the leases are free", || database.psql(release).ok());
    }
    home.postrider(&["run", "--once"]).expect(0);
    let mut seen = BTreeSet::new();
    for line in home.read_lines("out").lines().filter(|line| line.matches('#').count() == 2) {
        let number: usize = line.split('#').nth(1).and_then(|it| it.parse().ok()).expect(line);
        assert!(number < KEYS || seen.contains(&(number - KEYS)), "{number} came too early");
        seen.insert(number);
    }
    assert_eq!(seen.len(), EVENTS);
}
