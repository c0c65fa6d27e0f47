//! The server against slow clients and other sites, over real sockets.
//!
//! Each time-out is an hour unless it is under test, so no result depends on the machine's speed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::any;
use postrider_http::{ServerOptions, serve};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Barrier;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const HOUR: Duration = Duration::from_secs(3600);
const DEADLINE: Duration = Duration::from_secs(60);
const SLOW_HEAD: &str = "GET / HTTP/1.1\r\nx: ";
const SLOW_BODY: &str = "POST / HTTP/1.1\r\ncontent-length: 60000\r\n\r\n";

struct RunningServer {
    address: SocketAddr,
    /// The handler of `/held` waits here twice: at its start and at its end.
    gate: Arc<Barrier>,
    tasks: JoinSet<()>,
}

impl RunningServer {
    async fn start(change: impl FnOnce(&mut ServerOptions)) -> Self {
        let mut options = ServerOptions::default();
        options.head_timeout = HOUR;
        options.body_timeout = HOUR;
        change(&mut options);
        let gate = Arc::new(Barrier::new(2));
        let held = Arc::clone(&gate);
        let hold = || async move {
            held.wait().await;
            held.wait().await;
        };
        let router = Router::new()
            .route("/", any(|body: String| async { body }))
            .route("/large", any(|| async { vec![0_u8; 32 << 20] }))
            .route("/held", any(hold));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let address = listener.local_addr().expect("bound");
        let mut tasks = JoinSet::new();
        tasks.spawn(serve(listener, router, options, CancellationToken::new()));
        Self { address, gate, tasks }
    }

    async fn send(&self, text: &str) -> TcpStream {
        let mut socket = TcpStream::connect(self.address).await.expect("connected");
        socket.write_all(text.as_bytes()).await.expect("sent");
        socket
    }

    async fn post(&self, headers: &str, body: &str) -> String {
        let text = format!("POST / HTTP/1.1\r\nconnection: close\r\n{headers}\r\n\r\n{body}");
        read_until_closed(self.send(&text).await).await
    }
}

async fn read_until_closed(mut socket: TcpStream) -> String {
    let mut answer = Vec::new();
    // A reset also ends the connection.
    let _ = timeout(DEADLINE, socket.read_to_end(&mut answer)).await.expect("closed");
    String::from_utf8_lossy(&answer).into_owned()
}

/// Sends `text` again and again until the server closes the connection.
async fn send_slowly(mut socket: TcpStream, text: &str) {
    while socket.write_all(text.as_bytes()).await.is_ok() {
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn other_sites_are_refused_and_every_answer_has_the_security_headers() {
    let server = RunningServer::start(|options| options.hosts = vec!["relay.example".into()]).await;
    for (headers, status) in [
        ("host: 10.1.2.3:9180", 200),
        ("host: [::1]:9180", 200),
        ("user-agent: a probe without Host", 200),
        ("host: localhost:1\r\norigin: http://localhost:1", 200),
        ("host: Relay.Example\r\norigin: https://relay.example", 200),
        ("host: evil.example\r\norigin: http://evil.example", 421),
        ("host: 127.0.0.1.evil.example", 421),
        ("host: evil.relay.example", 421),
        ("host: localhost\r\nhost: evil.example", 421),
        ("host: ü", 421),
        ("host: localhost\r\norigin: http://evil.example", 403),
        ("host: localhost:1\r\norigin: http://localhost:2", 403),
        ("host: 127.0.0.1\r\norigin: http://203.0.113.1", 403),
        ("host: localhost\r\norigin: null", 403),
        ("origin: null", 403),
    ] {
        let answer = server.post(headers, "").await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{headers}: {answer}");
        for part in ["frame-ancestors 'none'", "nosniff", "no-store", "resource-policy: same-"] {
            assert!(answer.contains(part), "{headers}: {answer}");
        }
    }
}

#[tokio::test]
async fn only_reads_of_a_health_path_pass_under_an_unknown_name() {
    let server = RunningServer::start(|options| options.health_paths = &["/"]).await;
    for (request, origin, status) in [
        ("GET /", "", 200),
        ("HEAD /?verbose", "", 200),
        ("POST /", "", 421),
        ("GET /large", "", 421),
        ("GET //", "", 421),
        ("GET /", "origin: http://evil.example\r\n", 403),
    ] {
        let head = format!("host: any.example\r\nconnection: close\r\n{origin}");
        let socket = server.send(&format!("{request} HTTP/1.1\r\n{head}\r\n")).await;
        let answer = read_until_closed(socket).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{request}: {answer}");
    }
}

#[tokio::test]
async fn heads_and_bodies_have_a_largest_size() {
    let server = RunningServer::start(|options| options.max_body_bytes = 4).await;
    assert!(server.post("content-length: 4", "four").await.ends_with("\r\n\r\nfour"));
    let chunks = "3\r\nabc\r\n2\r\nde\r\n";
    assert!(server.post("transfer-encoding: chunked", chunks).await.starts_with("HTTP/1.1 413 "));
    read_until_closed(server.send(&format!("{SLOW_HEAD}{}", "a".repeat(66_000))).await).await;
}

#[tokio::test]
async fn a_client_that_drips_bytes_runs_out_of_time() {
    let short = Duration::from_millis(100);
    let for_heads = RunningServer::start(|options| options.head_timeout = short).await;
    let for_bodies = RunningServer::start(|options| options.body_timeout = short).await;
    read_until_closed(for_heads.send("").await).await;
    for (server, start) in [(for_heads, SLOW_HEAD), (for_bodies, SLOW_BODY)] {
        timeout(DEADLINE, send_slowly(server.send(start).await, "a")).await.expect(start);
    }
}

#[tokio::test]
async fn a_full_server_closes_waiting_connections_and_lets_handlers_finish() {
    for attack in ["", SLOW_HEAD, SLOW_BODY, "GET /large HTTP/1.1\r\n\r\n"] {
        let server = RunningServer::start(|options| options.max_connections = 4).await;
        let held = server.send("GET /held HTTP/1.1\r\nconnection: close\r\n\r\n").await;
        server.gate.wait().await;
        let mut attackers = Vec::new();
        for _ in 0..8 {
            attackers.push(server.send(attack).await);
        }
        assert!(server.post("host: localhost", "").await.starts_with("HTTP/1.1 200 "), "{attack}");
        read_until_closed(attackers.remove(0)).await;
        timeout(DEADLINE, server.gate.wait()).await.expect("the handler still runs");
        assert!(read_until_closed(held).await.starts_with("HTTP/1.1 200 "), "{attack}");
    }
}

#[tokio::test]
async fn busy_clients_cannot_keep_all_connections() {
    let mut server = RunningServer::start(|options| options.max_connections = 4).await;
    for _ in 0..4 {
        let socket = server.send("").await;
        server.tasks.spawn(send_slowly(socket, "GET / HTTP/1.1\r\n\r\n"));
    }
    assert!(server.post("host: localhost", "").await.starts_with("HTTP/1.1 200 "));
}
