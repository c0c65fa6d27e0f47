//! Tests change feed pages that are far larger than `max_items`, as a stored procedure causes them.
//!
//! The emulator has no stored procedures and ends a page anywhere. So the documents name their
//! transaction themselves, and a proxy removes the limit from each request for a page.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use postrider_conformance::samples::{event, number};
use postrider_core::{BatchLimit, EventId, PartitionId, Position, Record};
use postrider_store_cosmos::{CosmosConfig, CosmosStore};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::feed::read_to_the_end;
use crate::support::{CONTAINER, DATABASE, Fixture, LEASES, WHOLE, document, read_from};

/// What a relay asks for.
const PAGE: BatchLimit = BatchLimit { records: 1_024, bytes: 1024 * 1024 };

/// Copies bytes, and replaces a text by one of the same length. Both texts that are replaced come
/// in the first bytes of a small message, so no read ends within them.
async fn rewrite(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    [old, new]: [&str; 2],
) -> std::io::Result<()> {
    let mut buffer = vec![0; 1 << 16];
    loop {
        let count = from.read(&mut buffer).await?;
        if count == 0 {
            return to.shutdown().await;
        }
        let bytes = &mut buffer[..count];
        for at in 0..count.min(4_096) {
            if bytes[at..].starts_with(old.as_bytes()) {
                bytes[at..at + old.len()].copy_from_slice(new.as_bytes());
            }
        }
        to.write_all(bytes).await?;
    }
}

async fn forward(mut client: TcpStream, account: String, own: String) -> std::io::Result<()> {
    let mut start = [0; 3];
    client.peek(&mut start).await?;
    if &start == b"PRI" {
        // HTTP/2 compresses its headers. This answer makes the SDK use HTTP/1.1.
        client.write_all(b"HTTP/1.1 505 HTTP Version Not Supported\r\n\r\n").await?;
        return tokio::io::copy(&mut client, &mut tokio::io::sink()).await.map(drop);
    }
    let mut server = TcpStream::connect(&account).await?;
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    let requests = rewrite(from_client, to_server, ["item-count: 50", "item-count: -1"]);
    // The account names the address of its region, where the SDK sends all else.
    let answers = rewrite(from_server, to_client, [&account, &own]);
    tokio::try_join!(requests, answers).map(drop)
}

/// An account whose change feed answers with all that it has in one page.
struct Unpaged {
    fixture: Fixture,
    config: CosmosConfig,
    _proxy: JoinSet<()>,
}

impl Unpaged {
    async fn start() -> Self {
        let fixture = Fixture::new(1).await;
        let account = fixture.account.endpoint().replace("http://", "").replace('/', "");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let own = listener.local_addr().expect("an address").to_string();
        let url = fixture.account.connection_string().replace(&account, &own);
        let mut config = CosmosConfig::new(url, DATABASE, CONTAINER);
        config.lease_container = LEASES.to_owned();
        let mut proxy = JoinSet::new();
        proxy.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(forward(client, account.clone(), own.clone()));
            }
        });
        Self { fixture, config, _proxy: proxy }
    }

    /// Opens the store as a new process does.
    async fn open(&self) -> CosmosStore {
        CosmosStore::open(self.config.clone()).await.expect("the store opens")
    }

    /// Writes the events `0..count` of one key as one transaction, the last ones first.
    async fn write_transaction(&self, count: u64) {
        let build = |n: u64| {
            let event = event("k", n).identified(|| EventId::from_uuid(Uuid::new_v4()));
            let mut document = document(&event, n + 1);
            document["_lsn"] = json!(7);
            document
        };
        let documents: Vec<Value> = (0..count).rev().map(build).collect();
        for some in documents.chunks(100) {
            self.fixture.write("k", some).await;
        }
    }

    /// Returns the numbers of the events that a new process reads after a position.
    async fn resume(&self, after: &Position) -> Vec<u64> {
        numbers(&read_from(&self.open().await, &whole_range(), after, PAGE).await.0)
    }
}

fn whole_range() -> PartitionId {
    PartitionId::new("00-FF").expect("a valid name")
}

fn numbers(records: &[Record]) -> Vec<u64> {
    records.iter().map(|record| number(&record.event)).collect()
}

#[tokio::test]
async fn one_transaction_of_5000_events_comes_once_and_in_order_from_any_position() {
    let account = Unpaged::start().await;
    account.write_transaction(5_000).await;
    let store = account.open().await;
    account.fixture.account.send_command("DELETE", "requests", "").expect("reset");
    let (all, head, _) = read_from(&store, &whole_range(), &Position::START, PAGE).await;
    assert_eq!(numbers(&all), (0..5_000).collect::<Vec<_>>());
    let longest = all.iter().map(|record| record.position.as_bytes().len()).max();
    let early = all[200].position.as_bytes().len();
    assert!(longest <= Some(early + 8) && early < 2_500, "{early}, {longest:?}");
    let requests = account.fixture.account.fetch_request_counts().expect("counters");
    let requests: Value = serde_json::from_str(&requests).expect("JSON");
    let [reads, empty] = [&requests["byOperation"]["changeFeed"], &requests["byStatus"]["304"]];
    assert_eq!(reads.as_u64(), empty.as_u64().map(|empty| empty + 1), "one page, sent once");
    for last in [149, 150, 3_333, 4_999] {
        let rest = account.resume(&all[last].position).await;
        assert_eq!(rest, numbers(&all[last + 1..]), "after {last}");
    }
    account.fixture.append(&[event("other", 5_000)]).await;
    assert_eq!(account.resume(&head).await, [5_000]);
}

/// A count alone would skip one event for each that is gone.
#[tokio::test]
async fn a_large_page_that_has_lost_events_skips_no_others() {
    let account = Unpaged::start().await;
    account.write_transaction(400).await;
    let (all, _, _) =
        read_from(&account.open().await, &whole_range(), &Position::START, WHOLE).await;
    let container = account.fixture.store.container();
    // One with a mark, one that was not read yet, and one that was only counted.
    for (gone, first) in [(10, 301), (350, 301), (200, 150)] {
        let id = all[gone].event.id().to_string();
        container.delete_item("k", &id, None).await.expect("it is there");
        let left = (first..400).filter(|n| *n != 200 && (*n != 350 || gone == 10));
        assert_eq!(account.resume(&all[300].position).await, left.collect::<Vec<u64>>());
    }
}

#[tokio::test]
async fn a_range_that_is_split_within_a_large_page_goes_on_exactly() {
    let account = Unpaged::start().await;
    let others: Vec<_> = (0..20).map(|n| event(&format!("key-{n}"), 1_000 + n)).collect();
    account.fixture.append(&others).await;
    account.write_transaction(400).await;
    let (all, _, _) =
        read_from(&account.open().await, &whole_range(), &Position::START, WHOLE).await;
    account.fixture.account.split(DATABASE, CONTAINER, 0).expect("split");
    let (_, _, successors) =
        read_to_the_end(&account.fixture, &whole_range(), &all[419].position).await;
    let store = account.open().await;
    let mut rest = Vec::new();
    for next in successors {
        rest.extend(read_from(&store, &next.partition, &all[300].position, PAGE).await.0);
    }
    assert_eq!(numbers(&rest), numbers(&all[301..]));
}

/// The releases `e951e3c` and `1516d68` wrote a mark for each event, up to the limit of a position.
#[tokio::test]
async fn the_longest_position_of_a_release_goes_on_exactly() {
    let account = Unpaged::start().await;
    account.write_transaction(500).await;
    let (all, _, _) =
        read_from(&account.open().await, &whole_range(), &Position::START, WHOLE).await;
    let first: Value = serde_json::from_slice(all[0].position.as_bytes()).expect("JSON");
    let container = account.fixture.store.container();
    let mut marks = Vec::new();
    let mut longest = (0, Position::START);
    for (count, record) in (1..).zip(&all) {
        let stored = container.read_item("k", &record.event.id().to_string(), None).await;
        let stored: Value = stored.expect("it is there").into_model().expect("JSON");
        let mut digest = Sha256::new();
        for name in ["partitionKey", "id", "_etag"] {
            let part = stored[name].as_str().expect("a text");
            digest.update((part.len() as u64).to_be_bytes());
            digest.update(part);
        }
        marks.extend_from_slice(&digest.finalize()[..8]);
        let position = json!({
            "v": 1, "n": count, "s": first["s"], "r": first["r"], "t": first["t"],
            "p": STANDARD_NO_PAD.encode(&marks),
        });
        let Ok(position) = Position::from_bytes(position.to_string().as_bytes()) else { break };
        longest = (count, position);
    }
    let (count, position) = longest;
    assert!((300..400).contains(&count), "{count}");
    assert_eq!(account.resume(&position).await, (count..500).collect::<Vec<u64>>());
}
