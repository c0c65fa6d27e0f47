//! Readers that send too much or take too little.

use std::time::Duration;

use postrider_serve::ServeConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

use crate::harness::{
    DEADLINE, Reply, Server, Store, Stream, build_event, make_reader, make_token, open_config,
    with_json,
};

/// Sends a request and reads only the first byte of its answer.
async fn start_slow_reader(server: &Server, reader: &str, path: &str) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4_096).unwrap();
    let mut socket = socket.connect(server.address).await.unwrap();
    let token = make_token(reader);
    let request = format!("GET /feed{path} HTTP/1.1\r\nauthorization: Bearer {token}\r\n\r\n");
    socket.write_all(request.as_bytes()).await.unwrap();
    socket.read_u8().await.unwrap();
    socket
}

/// Returns a store with one event that no socket's buffer holds.
async fn make_large_store() -> Store {
    let store = Store::sqlite().await;
    let event = build_event("t", "T", "k");
    store.append_events(vec![with_json(event, format!("\"{}\"", "x".repeat(12 << 20)))]).await;
    store
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_readers_use_up_only_the_memory_of_their_own_token() {
    let store = make_large_store().await;
    let config = ServeConfig::new().reader(make_reader("slow")).reader(make_reader("other"));
    let server =
        Server::start_with(&store, config, |options| options.write_timeout = 9 * DEADLINE).await;
    let first = start_slow_reader(&server, "slow", "/cloudevents").await;
    let _second = start_slow_reader(&server, "slow", "/sse").await;
    // A third answer of 12 MiB would exceed the 32 MiB of a token.
    let slow = server.client(Some("slow"));
    assert_eq!(slow.get("/cloudevents").await.problem(), "503 slow_readers");
    assert_eq!(server.client(Some("other")).get("/cloudevents").await.status, 200);
    drop(first);
    assert_eq!(slow.get("/cloudevents").await.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_that_takes_no_bytes_is_cut_off() {
    let store = make_large_store().await;
    let config = ServeConfig::new().reader(make_reader("slow").max_requests(1));
    let shorten = |options: &mut postrider_http::ServerOptions| {
        options.write_timeout = Duration::from_millis(200);
    };
    let server = Server::start_with(&store, config, shorten).await;
    let _socket = start_slow_reader(&server, "slow", "/sse").await;
    let client = server.client(Some("slow"));
    let freed = async {
        while client.get("").await.status != 200 {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(DEADLINE, freed).await.unwrap();
}

#[tokio::test]
async fn each_token_has_its_own_rate_and_open_requests() {
    let store = Store::sqlite().await;
    let config = open_config().reader(make_reader("busy").max_rate(1));
    let server = Server::start(&store, config.reader(make_reader("wide").max_requests(2))).await;
    let busy = server.client(Some("busy"));
    let replies = futures_util::future::join_all((0..100).map(|_| busy.get(""))).await;
    let refused: Vec<_> = replies.iter().filter(|reply| reply.status != 200).collect();
    assert!((50..100).contains(&refused.len()));
    assert_eq!(
        (refused[0].problem().as_str(), refused[0].header("retry-after")),
        ("429 rate_limit", "1")
    );

    let wide = server.client(Some("wide"));
    let _first = Stream::open(wide.request("GET", "/sse")).await;
    let _second = Stream::open(wide.request("GET", "/sse")).await;
    assert_eq!(wide.get("").await.problem(), "429 too_many_open_requests");
    assert_eq!(server.client(None).get("").await.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_push_out_neither_a_stream_nor_a_new_reader() {
    let store = Store::sqlite().await;
    let server =
        Server::start_with(&store, open_config(), |options| options.max_connections = 10).await;
    let mut stream = Stream::open(server.client(None).request("GET", "/sse")).await;
    let mut idle = Vec::new();
    for _ in 0..50 {
        idle.push(TcpStream::connect(server.address).await.unwrap());
    }
    assert_eq!(server.client(None).get("").await.status, 200);
    store.append(7..8).await;
    assert_eq!(stream.next_number().await, 7);
}

#[tokio::test]
async fn huge_forged_and_foreign_cursors_are_named_and_never_reach_the_store() {
    let store = Store::sqlite().await;
    let other = Store::sqlite().await;
    store.append(0..5).await;
    other.append(0..5).await;
    let foreign = Server::start(&other, open_config()).await;
    let foreign = foreign.client(None).get("/cloudevents").await.cursor();
    let server = Server::start(&store, open_config()).await;
    let client = server.client(None);
    let own = client.get("?n=4&cursor3=_first").await.cursor();
    let partition = client.name_partition("0").await;
    let reads = server.feed.reads.load(std::sync::atomic::Ordering::SeqCst);
    for path in [&partition, "?n=2&cursor1=", "/cloudevents?lastEventId=", "/sse?cursor="] {
        for cursor in [&foreign, &own, &own[1..], "01GNSG5PM8ZZZVZZZZZZZZZZZZ", "_all", "%ff%00'--"]
        {
            assert_eq!(client.get(&format!("{path}{cursor}")).await.problem(), "400 bad_cursor");
        }
        let huge = client.get(&format!("{path}{}", "A".repeat(40_000))).await;
        assert_eq!(huge.problem(), "400 cursor_too_long");
    }
    let request = client.request("GET", "/sse").header("last-event-id", "A".repeat(40_000));
    assert_eq!(Reply::fetch(request).await.problem(), "400 cursor_too_long");
    let many = "&key=a".repeat(101);
    for query in ["timeout=-1", "pagesizehint=x", "compact=2", &many, &"a&".repeat(129)] {
        assert_eq!(
            client.get(&format!("/cloudevents?{query}")).await.problem(),
            "400 bad_parameter"
        );
    }
    let unknown = client.get(&format!("{}_first", client.name_partition("2").await)).await;
    assert_eq!(unknown.problem(), "404 no_partition");
    assert_eq!(server.feed.reads.load(std::sync::atomic::Ordering::SeqCst), reads);
}

#[tokio::test]
async fn a_misspelt_filter_is_refused_and_another_unknown_parameter_is_not() {
    let store = Store::sqlite().await;
    let server = Server::start(&store, open_config()).await;
    let client = server.client(None);
    for name in ["types", "keys", "include_type", "exclude-topics", "keyprefix"] {
        let reply = client.get(&format!("/cloudevents?{name}=a")).await;
        assert_eq!(reply.problem(), "400 bad_parameter", "{name}");
    }
    assert_eq!(client.get("/cloudevents?type=a&_=1&api-version=2").await.status, 200);
}
