//! The encoding of Kafka's administrative requests, and their answers.
//!
//! Invariant: an answer that ends too early is an error, never a panic.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Longer than a broker waits for its controller.
const PATIENCE: Duration = Duration::from_secs(90);

/// A request that is being built.
pub(super) struct Request {
    bytes: Vec<u8>,
    /// Whether this version has short lengths, and tagged fields after each structure.
    is_flexible: bool,
}

impl Request {
    pub(super) fn new(key: i16, version: i16) -> Self {
        // The correlation id, and no client id.
        Self { bytes: Vec::new(), is_flexible: false }.i16(key).i16(version).i32(0).text("")
    }

    pub(super) fn new_flexible(key: i16, version: i16) -> Self {
        Self { is_flexible: true, ..Self::new(key, version) }.end()
    }

    pub(super) fn raw(mut self, bytes: &[u8]) -> Self {
        self.bytes.extend(bytes);
        self
    }

    pub(super) fn i8(self, value: i8) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub(super) fn i16(self, value: i16) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub(super) fn i32(self, value: i32) -> Self {
        self.raw(&value.to_be_bytes())
    }

    /// Adds the length of an array, or of bytes.
    pub(super) fn count(self, count: usize) -> Self {
        if self.is_flexible {
            self.i8(i8::try_from(count + 1).expect("tests use fewer than 127 of anything"))
        } else {
            self.i32(i32::try_from(count).expect("a request is small"))
        }
    }

    pub(super) fn text(self, text: &str) -> Self {
        if self.is_flexible {
            self.count(text.len())
        } else {
            self.i16(i16::try_from(text.len()).expect("a name is short"))
        }
        .raw(text.as_bytes())
    }

    /// Ends a structure of a flexible version.
    pub(super) fn end(self) -> Self {
        self.i8(0)
    }

    /// Sends the request. The answer begins after its throttle time.
    pub(super) fn send(&self, broker: SocketAddr) -> io::Result<Response> {
        let mut socket = TcpStream::connect(broker)?;
        socket.set_read_timeout(Some(PATIENCE))?;
        let length = u32::try_from(self.bytes.len()).map_err(io::Error::other)?;
        socket.write_all(&[&length.to_be_bytes()[..], &self.bytes].concat())?;
        let mut length = [0; 4];
        socket.read_exact(&mut length)?;
        let mut bytes = Vec::new();
        socket.take(u32::from_be_bytes(length).into()).read_to_end(&mut bytes)?;
        let mut answer = Response { bytes: io::Cursor::new(bytes), is_flexible: self.is_flexible };
        answer.skip(8 + usize::from(self.is_flexible))?;
        Ok(answer)
    }
}

/// An answer that is being read.
pub(super) struct Response {
    bytes: io::Cursor<Vec<u8>>,
    is_flexible: bool,
}

impl Response {
    fn take<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.bytes.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    pub(super) fn skip(&mut self, bytes: usize) -> io::Result<&mut Self> {
        self.bytes.read_exact(&mut vec![0; bytes])?;
        Ok(self)
    }

    pub(super) fn i16(&mut self) -> io::Result<i16> {
        self.take().map(i16::from_be_bytes)
    }

    pub(super) fn i32(&mut self) -> io::Result<i32> {
        self.take().map(i32::from_be_bytes)
    }

    /// Reads the length of an array. A null array is empty.
    pub(super) fn count(&mut self) -> io::Result<usize> {
        if self.is_flexible {
            self.take().map(|[short]| usize::from(short.saturating_sub(1)))
        } else {
            self.i32().map(|count| usize::try_from(count).unwrap_or(0))
        }
    }

    pub(super) fn skip_count(&mut self) -> io::Result<&mut Self> {
        self.count()?;
        Ok(self)
    }

    pub(super) fn skip_text(&mut self) -> io::Result<&mut Self> {
        let length = if self.is_flexible {
            self.count()?
        } else {
            usize::try_from(self.i16()?).unwrap_or(0)
        };
        self.skip(length)
    }
}
