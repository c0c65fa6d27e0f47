//! A socket that can be cut (reset) while a client library still uses it.
//!
//! Invariant: once `cut` has returned, no more bytes of this connection leave this host, even if
//! the library or the kernel has queued them. Otherwise an abandoned event could arrive after newer
//! events of its key.

use std::ops::Deref;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::{fmt, io};

use futures_util::task::AtomicWaker;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

/// A connection with or without TLS. One type for both, so a protocol is compiled once.
pub type Stream = Box<dyn AsyncStream>;

/// What client libraries need from a connection.
pub trait AsyncStream: AsyncRead + AsyncWrite + fmt::Debug + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + fmt::Debug + Send + Sync + Unpin> AsyncStream for T {}

/// A TCP connection that reads and writes until its `Cutter` resets it. Dropping it closes the
/// connection in the usual way, without a reset.
#[derive(Debug)]
pub struct Socket(Arc<Shared>);

/// Resets (cuts) a [`Socket`] that a client library owns, and watches for its end.
#[derive(Debug, Clone)]
pub struct Cutter(Arc<Shared>);

/// A [`Cutter`] that also resets the connection when it is dropped, so that no connection outlives
/// its owner.
#[derive(Debug)]
pub struct CutOnDrop(Cutter);

#[derive(Debug)]
struct Shared {
    /// `None` once the socket is reset or dropped.
    stream: Mutex<Option<TcpStream>>,
    reader: AtomicWaker,
    writer: AtomicWaker,
    cut: CancellationToken,
    ended: CancellationToken,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Option<TcpStream>> {
        self.stream.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn poll<T>(
        &self,
        waker: &AtomicWaker,
        context: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut TcpStream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        // Register the waker before polling, so that a call of `cut` right after the poll still
        // wakes this task.
        waker.register(context.waker());
        let polled = match self.lock().as_mut() {
            Some(stream) => poll(Pin::new(stream), context),
            None => Poll::Ready(Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the connection was aborted by this client",
            ))),
        };
        if matches!(&polled, Poll::Ready(Err(why)) if why.kind() != io::ErrorKind::Interrupted) {
            self.ended.cancel();
        }
        polled
    }
}

impl Socket {
    /// Wraps a connection, and returns the handle that resets it.
    pub fn new(stream: TcpStream) -> (Self, CutOnDrop) {
        let shared = Arc::new(Shared {
            stream: Mutex::new(Some(stream)),
            reader: AtomicWaker::new(),
            writer: AtomicWaker::new(),
            cut: CancellationToken::new(),
            ended: CancellationToken::new(),
        });
        (Self(Arc::clone(&shared)), CutOnDrop(Cutter(shared)))
    }

    /// Returns the socket as a stream, after a handshake with `host` if `tls` is given. After a
    /// reset with `cut`, the bytes that TLS has buffered are not sent either.
    ///
    /// # Errors
    /// The socket's I/O error, or `InvalidData` if the handshake fails or `host` is not a valid
    /// name.
    pub async fn into_stream(
        self,
        tls: Option<Arc<ClientConfig>>,
        host: &str,
    ) -> io::Result<Stream> {
        let Some(tls) = tls else { return Ok(Box::new(self)) };
        let name = ServerName::try_from(host.to_owned())
            .map_err(|cause| io::Error::new(io::ErrorKind::InvalidData, cause))?;
        Ok(Box::new(TlsConnector::from(tls).connect(name, self).await?))
    }
}

impl Cutter {
    /// Resets the connection at once. Does no harm if the connection has already ended.
    pub fn cut(&self) {
        // The token is cancelled before the socket is closed, so that a task that gets an error
        // from the socket can see that the cut caused it.
        self.0.cut.cancel();
        if let Some(stream) = self.0.lock().take() {
            // This fails only on a socket that has ended, and then nothing is left to send.
            let _ = stream.set_zero_linger();
        }
        self.0.ended.cancel();
        self.0.reader.wake();
        self.0.writer.wake();
    }

    /// Waits until somebody calls [`cut`](Self::cut).
    pub async fn wait_until_cut(&self) {
        self.0.cut.cancelled().await;
    }

    /// Returns a token that is cancelled once the socket is reset, dropped, or closed by its peer.
    pub fn end_token(&self) -> &CancellationToken {
        &self.0.ended
    }
}

impl Deref for CutOnDrop {
    type Target = Cutter;

    fn deref(&self) -> &Cutter {
        &self.0
    }
}

impl Drop for CutOnDrop {
    fn drop(&mut self) {
        self.cut();
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.0.lock().take();
        self.0.ended.cancel();
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let shared = &self.0;
        let room = into.remaining();
        let read =
            shared.poll(&shared.reader, context, |stream, context| stream.poll_read(context, into));
        if matches!(read, Poll::Ready(Ok(()))) && room > 0 && into.remaining() == room {
            shared.ended.cancel();
        }
        read
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let shared = &self.0;
        shared.poll(&shared.writer, context, |stream, context| stream.poll_write(context, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let shared = &self.0;
        shared.poll(&shared.writer, context, |stream, context| stream.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let shared = &self.0;
        shared.poll(&shared.writer, context, |stream, context| stream.poll_shutdown(context))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let shared = &self.0;
        shared.poll(&shared.writer, context, |stream, context| {
            stream.poll_write_vectored(context, bytes)
        })
    }

    fn is_write_vectored(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    /// A socket and its other end.
    async fn pair() -> (Socket, CutOnDrop, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        let (ours, theirs) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (socket, cut) = Socket::new(ours.expect("connected"));
        (socket, cut, theirs.expect("accepted").0)
    }

    #[tokio::test]
    async fn a_write_that_does_not_get_on_ends_with_the_cut_and_so_does_a_read() {
        let (mut socket, cut, _theirs) = pair().await;
        let cutter = cut.0.clone();
        let mut writing = Box::pin(async move {
            let chunk = vec![0; 1024 * 1024];
            loop {
                if let Err(error) = socket.write_all(&chunk).await {
                    return (socket, error);
                }
            }
        });
        // The other end does not read, so the socket fills up and blocks.
        let stuck = timeout(Duration::from_millis(200), &mut writing).await;
        assert!(stuck.is_err(), "nothing has ended it yet");
        let cutting = async { cutter.cut() };
        let ((mut socket, error), ()) = tokio::join!(writing, cutting);
        assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
        assert!(socket.read(&mut [0; 1]).await.is_err());
        timeout(Duration::from_secs(5), cutter.wait_until_cut()).await.expect("it was");
    }

    #[tokio::test]
    async fn what_the_kernel_has_not_sent_by_then_is_never_sent() {
        let (mut socket, cut, mut theirs) = pair().await;
        let mut sent = 0_usize;
        let chunk = vec![0; 64 * 1024];
        // The other end does not read: a write that blocks has found both buffers full.
        while let Ok(written) = timeout(Duration::from_millis(200), socket.write(&chunk)).await {
            sent += written.expect("open");
        }
        drop(cut);
        let mut came = 0_usize;
        let mut buffer = vec![0; 64 * 1024];
        let end = loop {
            match theirs.read(&mut buffer).await {
                Ok(0) => break None,
                Ok(bytes) => came += bytes,
                Err(error) => break Some(error.kind()),
            }
        };
        assert_eq!(end, Some(io::ErrorKind::ConnectionReset));
        assert!(came < sent, "{came} of {sent} bytes");
    }

    #[tokio::test]
    async fn a_socket_that_is_dropped_ends_as_usual() {
        let (mut socket, cut, mut theirs) = pair().await;
        socket.write_all(b"goodbye").await.expect("open");
        drop(socket);
        drop(cut);
        let mut all = Vec::new();
        theirs.read_to_end(&mut all).await.expect("no reset");
        assert_eq!(all, b"goodbye");
    }

    #[tokio::test]
    async fn the_end_of_the_other_side_is_noticed() {
        let (mut socket, cutter, theirs) = pair().await;
        assert!(!cutter.end_token().is_cancelled());
        drop(theirs);
        assert_eq!(socket.read(&mut [0; 1]).await.expect("no error"), 0);
        timeout(Duration::from_secs(5), cutter.end_token().cancelled())
            .await
            .expect("it has ended");
    }
}
