//! A small HTTP server whose handler refuses, drops or passes on the requests of AWS's clients.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use crate::error::{IoContext, Result};

/// The first request to moto loads its service.
const PATIENCE: Duration = Duration::from_secs(120);

/// A POST request to `/`.
#[derive(Debug, Clone)]
pub struct Request {
    /// By their names in lower case.
    pub headers: BTreeMap<String, String>,
    /// JSON for SQS, a form for SNS.
    pub body: String,
}

/// An answer.
#[derive(Debug, Clone)]
pub struct Reply {
    /// Such as 200.
    pub status: u16,
    /// By their names in lower case.
    pub headers: BTreeMap<String, String>,
    /// JSON from SQS, XML from SNS.
    pub body: String,
}

impl Reply {
    /// Returns an answer without headers.
    pub fn new(status: u16, body: impl ToString) -> Self {
        Self { status, headers: BTreeMap::new(), body: body.to_string() }
    }
}

impl Request {
    /// Returns the entries of a batch for SQS.
    pub fn list_entries(&self) -> Vec<Value> {
        let body: Value = serde_json::from_str(&self.body).unwrap_or_default();
        body["Entries"].as_array().cloned().unwrap_or_default()
    }

    /// Returns the answer of a queue that exists and has stored all entries.
    pub fn confirm(&self) -> Reply {
        let confirm =
            |one: &Value| json!({"Id": one["Id"], "MessageId": "m", "MD5OfMessageBody": ""});
        let all = Vec::from_iter(self.list_entries().iter().map(confirm));
        Reply::new(200, json!({"Successful": all, "Attributes": {"QueueArn": "a"}}))
    }

    /// Returns whether the request has messages for SQS or SNS.
    pub fn is_batch(&self) -> bool {
        !self.list_entries().is_empty() || self.body.starts_with("Action=PublishBatch")
    }

    /// Like [`confirm`](Self::confirm), but also answers as a topic that counts this many
    /// subscriptions, and lists none.
    pub fn answer(&self, subscriptions: u32) -> Reply {
        let fields = || self.body.split('&').filter_map(|field| field.split_once('='));
        let Some(("Action", action)) = fields().next() else { return self.confirm() };
        let ids = fields().filter(|(name, _)| name.rsplit('.').next() == Some("Id"));
        let ids = String::from_iter(ids.map(|(_, id)| format!("<member><Id>{id}</Id></member>")));
        let result = format!(
            "<Successful>{ids}</Successful><Subscriptions></Subscriptions><Attributes><entry>\
             <key>SubscriptionsConfirmed</key><value>{subscriptions}</value></entry></Attributes>"
        );
        let result = format!("<{action}Result>{result}</{action}Result>");
        Reply::new(200, format!("<{action}Response>{result}</{action}Response>"))
    }

    /// Returns a refusal of the whole request, in its service's protocol.
    pub fn refuse(&self, status: u16, code: &str, message: &str) -> Reply {
        if self.headers.contains_key("x-amz-target") {
            let mut reply = Reply::new(status, json!({"__type": code, "message": message}));
            reply.headers.insert("x-amzn-query-error".into(), format!("{code};Sender"));
            return reply;
        }
        let error = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
        Reply::new(status, format!("<ErrorResponse>{error}</ErrorResponse>"))
    }

    /// Sends it to a server, on a connection of its own.
    ///
    /// # Errors
    ///
    /// If the server does not answer.
    pub fn send_to(&self, server: SocketAddr) -> Result<Reply> {
        let send = || {
            let stream = TcpStream::connect(server)?;
            stream.set_read_timeout(Some(PATIENCE))?;
            write_message(&stream, "POST / HTTP/1.1", &self.headers, &self.body)?;
            let (line, Self { headers, body }) = read_message(&mut BufReader::new(&stream))?;
            let status = line.split(' ').nth(1).unwrap_or_default();
            io::Result::Ok(Reply {
                status: status.parse().map_err(io::Error::other)?,
                headers,
                body,
            })
        };
        send().during(|| format!("ask {server}"))
    }
}

/// A running front. It takes no connections after its drop.
pub struct Front {
    address: SocketAddr,
    running: Option<Arc<()>>,
}

impl Front {
    /// Starts one. The handler may block. When it returns `None`, the connection ends.
    ///
    /// # Errors
    ///
    /// If no port is free.
    pub fn start(
        handler: impl Fn(&Request) -> Option<Reply> + Send + Sync + 'static,
    ) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).during(|| "listen".into())?;
        let address = listener.local_addr().during(|| "listen".into())?;
        let handler = Arc::new(handler);
        let running = Arc::new(());
        let alive = Arc::downgrade(&running);
        thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| alive.strong_count() > 0) {
                let handler = Arc::clone(&handler);
                thread::spawn(move || {
                    let mut reader = BufReader::new(&stream);
                    while let Some(reply) = handler(&read_message(&mut reader)?.1) {
                        let line = format!("HTTP/1.1 {} X", reply.status);
                        write_message(&stream, &line, &reply.headers, &reply.body)?;
                    }
                    io::Result::Ok(())
                });
            }
        });
        Ok(Self { address, running: Some(running) })
    }

    /// Returns where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Front {
    fn drop(&mut self) {
        drop(self.running.take());
        // Wakes the thread that accepts.
        let _ = TcpStream::connect(self.address);
    }
}

/// Returns the first line, and the rest of a request or an answer.
fn read_message(reader: &mut impl BufRead) -> io::Result<(String, Request)> {
    let mut lines = reader.by_ref().lines();
    let mut read_line = || lines.next().unwrap_or(Err(io::ErrorKind::UnexpectedEof.into()));
    let first = read_line()?;
    let mut headers = BTreeMap::new();
    while let Some((name, value)) = read_line()?.split_once(':') {
        headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
    }
    let length = headers.remove("content-length").unwrap_or_default();
    let mut body = vec![0; length.parse().map_err(io::Error::other)?];
    reader.read_exact(&mut body)?;
    Ok((first, Request { headers, body: String::from_utf8(body).map_err(io::Error::other)? }))
}

fn write_message(
    mut stream: &TcpStream,
    first: &str,
    headers: &BTreeMap<String, String>,
    body: &str,
) -> io::Result<()> {
    let head =
        String::from_iter(headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")));
    let length = body.len();
    stream.write_all(format!("{first}\r\n{head}content-length: {length}\r\n\r\n{body}").as_bytes())
}
