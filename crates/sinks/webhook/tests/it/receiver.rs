//! Two kinds of servers: one that records whole requests, and one that writes bytes by hand.
//!
//! Invariant: a server ends when its value is dropped.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use postrider_servers::receiver::{self, Connection, Request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// A server on a free port.
pub(crate) struct Receiver {
    server: receiver::Receiver,
    received: Arc<Mutex<Vec<Request>>>,
}

impl Receiver {
    /// Answers each request by `answer`.
    pub(crate) fn start(
        answer: impl Fn(Request, &Connection) -> std::io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        let received: Arc<Mutex<Vec<Request>>> = Arc::default();
        let log = received.clone();
        let server = receiver::Receiver::start(move |request, connection| {
            log.lock().expect("not poisoned").push(request.clone());
            answer(request, connection)
        });
        Self { server: server.expect("a free port"), received }
    }

    /// Answers every request with one status.
    pub(crate) fn start_with_status(status: u16) -> Self {
        Self::start(move |_, connection| connection.answer(status, "", b""))
    }

    pub(crate) fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.server.address())
    }

    pub(crate) fn received(&self) -> Vec<Request> {
        self.received.lock().expect("not poisoned").clone()
    }
}

/// A server that reads one request of each connection and then runs the test's handler.
pub(crate) struct RawServer {
    pub(crate) address: SocketAddr,
    _tasks: JoinSet<()>,
}

impl RawServer {
    pub(crate) async fn start<F, R>(act: F) -> Self
    where
        F: Fn(usize, TcpStream) -> R + Send + 'static,
        R: Future<Output = ()> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            let mut count = 0;
            while let Ok((stream, _)) = listener.accept().await {
                count += 1;
                connections.spawn(act(count, stream));
            }
        });
        Self { address, _tasks: tasks }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}/", self.address)
    }
}

/// Reads up to the end of the request's header, and its body of two bytes.
pub(crate) async fn read_request(stream: &mut TcpStream) -> bool {
    let mut seen = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        let end = seen.windows(4).position(|four| four == b"\r\n\r\n");
        if end.is_some_and(|end| seen.len() >= end + 6) {
            return true;
        }
        match stream.read(&mut buffer).await {
            Ok(0) | Err(_) => return false,
            Ok(count) => seen.extend_from_slice(&buffer[..count]),
        }
    }
}

pub(crate) async fn write(stream: &mut TcpStream, text: &str) {
    // The other side may be gone already; that is its choice.
    let _ = stream.write_all(text.as_bytes()).await;
}
