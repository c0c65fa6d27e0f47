//! A stream that checks incoming bytes before a client library reads them.
//!
//! Invariant: if the bytes of a read break a limit or rule, the library gets none of them, and
//! every later read fails too.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::{fmt, io};

use postrider_core::Error;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::scanner::{Scanner, Violation};

/// The most bytes that a server may send until the login is complete. Real logins take a few KiB.
pub const MAX_LOGIN_BYTES: usize = 256 << 10;

/// Checks the bytes that a connection receives, after TLS has decrypted them. A read whose bytes
/// break a limit or a rule of the `Scanner` fails with `ErrorKind::Other`.
pub struct Filter<Io> {
    stream: Io,
    scanner: Box<dyn Scanner>,
    login_bytes: usize,
    handle: FilterHandle,
}

/// Gives access to a [`Filter`] after a client library has taken ownership of the filter.
#[derive(Debug, Clone)]
pub struct FilterHandle(Arc<State>);

#[derive(Debug, Default)]
struct State {
    is_logged_in: AtomicBool,
    violation: OnceLock<Violation>,
}

impl FilterHandle {
    /// Records that the login is complete, which lifts the limit [`MAX_LOGIN_BYTES`]. The limits of
    /// the filter's `Scanner` stay.
    pub fn finish_login(&self) {
        self.0.is_logged_in.store(true, Ordering::Release);
    }

    /// Returns which limit or rule the server's bytes broke, if they broke one. Client libraries
    /// often leave that reason out of their own errors.
    pub fn error(&self) -> Option<io::Error> {
        self.0.violation.get().copied().map(describe_violation)
    }

    /// Attaches the limit or rule that the server's bytes broke, if they broke one, to `error` as
    /// its cause.
    pub fn explain(&self, error: Error) -> Error {
        match self.error() {
            Some(cause) => error.with_source(cause),
            None => error,
        }
    }
}

/// Returns the error for a server that broke a rule, with the remedy.
pub fn describe_violation(violation: Violation) -> io::Error {
    io::Error::other(format!("the server sent {violation}; check the address and the server"))
}

impl<Io> Filter<Io> {
    /// Wraps `stream`. The caller must call [`FilterHandle::finish_login`] once it is logged in.
    pub fn new(stream: Io, scanner: impl Scanner) -> (Self, FilterHandle) {
        let handle = FilterHandle(Arc::default());
        let scanner = Box::new(scanner);
        (Self { stream, scanner, login_bytes: 0, handle: handle.clone() }, handle)
    }

    /// Returns the wrapped stream.
    pub fn get_ref(&self) -> &Io {
        &self.stream
    }

    /// Removes the filter, for a protocol that switches to TLS. The filter buffers nothing, so no
    /// bytes are lost.
    pub fn into_inner(self) -> Io {
        self.stream
    }

    fn check(&mut self, bytes: &[u8]) -> Result<(), Violation> {
        if !self.handle.0.is_logged_in.load(Ordering::Acquire) {
            self.login_bytes += bytes.len();
            if self.login_bytes > MAX_LOGIN_BYTES {
                return Err("more than 256 KiB before the login was complete");
            }
        }
        self.scanner.scan(bytes)
    }
}

impl<Io> fmt::Debug for Filter<Io> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Filter").field(&self.handle).finish()
    }
}

impl<Io: AsyncRead + Unpin> AsyncRead for Filter<Io> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(error) = self.handle.error() {
            return Poll::Ready(Err(error));
        }
        let before = into.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, into))?;
        Poll::Ready(self.check(&into.filled()[before..]).map_err(|violation| {
            into.set_filled(before);
            self.handle.0.violation.get_or_init(|| violation);
            describe_violation(violation)
        }))
    }
}

impl<Io: AsyncWrite + Unpin> AsyncWrite for Filter<Io> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let sent = ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
        self.scanner.record_sent(sent);
        Poll::Ready(Ok(sent))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let sent = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, bytes))?;
        self.scanner.record_sent(sent);
        Poll::Ready(Ok(sent))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, repeat};

    use super::*;
    use crate::scanner::{FrameBody, FrameRules, FrameScanner};

    /// A frame header is a type and a length. A body of type `?` must not be `bad`.
    struct TestRules;

    impl FrameRules for TestRules {
        const HEAD_BYTES: usize = 2;

        fn check_head(&mut self, head: &[u8]) -> Result<FrameBody, Violation> {
            let body = if head[0] == b'?' { FrameBody::Inspect } else { FrameBody::Skip };
            Ok(body(head[1].into()))
        }

        fn check_body(&mut self, _: &[u8], body: &[u8]) -> Result<(), Violation> {
            if body == b"bad" { Err("a bad frame") } else { Ok(()) }
        }
    }

    #[tokio::test]
    async fn a_refused_frame_never_arrives_whole_however_it_is_split() {
        let bytes = b"-\x03bad?\x00-\x00?\x04good?\x03bad";
        for size in 1..=bytes.len() {
            let (mut filter, handle) = Filter::new(&bytes[..], FrameScanner::new(TestRules));
            let mut buffer = vec![0; size];
            let mut passed = 0;
            while let Ok(read @ 1..) = filter.read(&mut buffer).await {
                passed += read;
            }
            assert_eq!(passed, (bytes.len() - 1) / size * size);
            assert!(handle.error().unwrap().to_string().contains("sent a bad frame"));
            filter.read(&mut buffer).await.unwrap_err();
        }
    }

    #[tokio::test]
    async fn the_total_is_limited_until_the_login_is_complete() {
        for is_logged_in in [false, true] {
            let (mut filter, handle) = Filter::new(repeat(200), FrameScanner::new(TestRules));
            filter.read_exact(&mut vec![0; MAX_LOGIN_BYTES]).await.unwrap();
            if is_logged_in {
                handle.finish_login();
            }
            assert_eq!(filter.read_u8().await.is_ok(), is_logged_in);
        }
    }
}
