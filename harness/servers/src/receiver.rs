//! A webhook receiver on plain sockets, whose user decides what each request gets.
//!
//! It speaks HTTP/1.1 by hand, because tests break connections where a server library would not.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use crate::error::{IoContext, Result};

/// Far more than the headers of any event.
const MAX_HEAD_BYTES: u64 = 1 << 20;

/// A request as it arrived.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// The method, such as `POST`.
    pub method: String,
    /// The path with its query. A proxy gets the whole URL.
    pub target: String,
    /// The minor version of HTTP/1.
    pub version: u8,
    /// Names in lower case, with their values, in the order of arrival.
    pub headers: Vec<(String, String)>,
    /// Empty until the body has been read.
    pub body: Vec<u8>,
}

impl Request {
    /// Reads up to the body. Returns nothing if the input ends before a request.
    ///
    /// # Errors
    ///
    /// If the input breaks off, or is not a request.
    pub fn read_head(reader: impl BufRead) -> io::Result<Option<Self>> {
        let mut reader = reader.take(MAX_HEAD_BYTES);
        let mut bytes = Vec::new();
        let mut slots = Vec::new();
        while !bytes.ends_with(b"\r\n\r\n") {
            if reader.read_until(b'\n', &mut bytes)? == 0 {
                return if bytes.is_empty() {
                    Ok(None)
                } else {
                    Err(ErrorKind::UnexpectedEof.into())
                };
            }
            slots.push(httparse::EMPTY_HEADER);
        }
        let mut head = httparse::Request::new(&mut slots);
        head.parse(&bytes).map_err(io::Error::other)?;
        let headers = head.headers.iter().map(|header| {
            (header.name.to_ascii_lowercase(), String::from_utf8_lossy(header.value).into_owned())
        });
        Ok(Some(Self {
            method: head.method.unwrap_or_default().to_owned(),
            target: head.path.unwrap_or_default().to_owned(),
            version: head.version.unwrap_or_default(),
            headers: headers.collect(),
            body: Vec::new(),
        }))
    }

    /// Returns the first header with this name, which is in lower case.
    pub fn find_header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// Like [`find_header`](Self::find_header), but a missing header is empty.
    pub fn header(&self, name: &str) -> &str {
        self.find_header(name).unwrap_or_default()
    }
}

/// One client's connection. Its methods fail when the connection breaks.
pub struct Connection(BufReader<TcpStream>);

impl Connection {
    /// The socket, for bytes and options that no polite server would use.
    pub fn stream(&self) -> &TcpStream {
        self.0.get_ref()
    }

    /// Reads the next request up to its body. Returns nothing once the client has closed.
    pub fn read_head(&mut self) -> io::Result<Option<Request>> {
        Request::read_head(&mut self.0)
    }

    /// Reads the body that `request` announces.
    pub fn read_body(&mut self, request: &mut Request) -> io::Result<()> {
        request.body = vec![0; request.header("content-length").parse().unwrap_or_default()];
        self.0.read_exact(&mut request.body)
    }

    /// Sends an answer. Each line of `headers` ends with CR LF.
    pub fn answer(&self, status: u16, headers: &str, body: &[u8]) -> io::Result<()> {
        let reason = if status < 300 { "OK" } else { "Refused" };
        let length = match status {
            204 => String::new(),
            _ => format!("content-length: {}\r\n", body.len()),
        };
        let head = format!("HTTP/1.1 {status} {reason}\r\n{headers}{length}\r\n");
        self.stream().write_all(head.as_bytes())?;
        self.stream().write_all(body)
    }

    /// Returns whether the client has closed its side.
    pub fn is_closed(&self) -> io::Result<bool> {
        self.stream().set_nonblocking(true)?;
        let peeked = self.stream().peek(&mut [0; 1]);
        self.stream().set_nonblocking(false)?;
        Ok(peeked.map_or_else(|error| error.kind() != ErrorKind::WouldBlock, |bytes| bytes == 0))
    }
}

/// Listens on a free port of the loopback interface until it is dropped.
pub struct Receiver {
    address: SocketAddr,
    is_stopping: Arc<AtomicBool>,
    listening: Option<JoinHandle<()>>,
}

impl Receiver {
    /// Passes each whole request to `answer`, which closes the connection by returning an error.
    ///
    /// # Errors
    ///
    /// If there is no free port.
    pub fn start(
        answer: impl Fn(Request, &Connection) -> io::Result<()> + Send + Sync + 'static,
    ) -> Result<Self> {
        Self::start_raw(move |connection| {
            while let Some(mut request) = connection.read_head()? {
                connection.read_body(&mut request)?;
                answer(request, connection)?;
            }
            Ok(())
        })
    }

    /// Runs `serve` on a thread for each connection, and closes the connection afterwards.
    ///
    /// # Errors
    ///
    /// If there is no free port.
    pub fn start_raw(
        serve: impl Fn(&mut Connection) -> io::Result<()> + Send + Sync + 'static,
    ) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").during(|| "bind the receiver".into())?;
        let address = listener.local_addr().during(|| "bind the receiver".into())?;
        let is_stopping = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&is_stopping);
        let serve = Arc::new(serve);
        let listening = std::thread::spawn(move || {
            for stream in listener.incoming().take_while(|_| !stop.load(Ordering::SeqCst)).flatten()
            {
                let serve = Arc::clone(&serve);
                // Nobody reads the result: a broken connection shows at its client.
                std::thread::spawn(move || {
                    stream.set_nodelay(true)?;
                    serve(&mut Connection(BufReader::new(stream)))
                });
            }
        });
        Ok(Self { address, is_stopping, listening: Some(listening) })
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        // The connection wakes the listener. Without it, the thread would never end.
        if TcpStream::connect(self.address).is_ok() {
            let _ = self.listening.take().map(JoinHandle::join);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_is_read_up_to_its_end_and_no_further() {
        let mut reader = &b"POST /a HTTP/1.1\r\nContent-Length: 2\r\n\r\nhi"[..];
        let head = Request::read_head(&mut reader).expect("a request").expect("not closed");
        assert_eq!((&*head.target, head.header("content-length"), reader), ("/a", "2", &b"hi"[..]));
        assert!(Request::read_head(&b""[..]).expect("closed").is_none());
        assert!(Request::read_head(&b"POST / HT"[..]).is_err());
        assert!(Request::read_head(&b"\x00\x01\r\n\r\n"[..]).is_err());
    }
}
