//! Runs the AMQP client library on this process's Tokio, and keeps its log lines out of our log.
//!
//! Invariant: the library never opens a socket itself, so every socket can be cut by the sink, and
//! has TLS if the settings ask for it.

use std::cell::OnceCell;
use std::future::{Future, ready};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use async_rs::Tokio;
use async_rs::traits::{Executor, Reactor, RuntimeKit};
use async_rs::util::Task;
use futures_util::{AsyncRead as FuturesRead, AsyncWrite as FuturesWrite, Stream as FuturesStream};
use postrider_transport::Stream;
use tokio_util::compat::Compat;
use tracing::Dispatch;
use tracing::dispatcher::{DefaultGuard, set_default};
use tracing::instrument::WithSubscriber;

thread_local! {
    static SILENCED: OnceCell<DefaultGuard> = const { OnceCell::new() };
}

/// Turns off logging on this thread. The library's thread would log each returned message with its
/// payload, and failures that the sink reports anyway.
pub(crate) fn silence_this_thread() {
    SILENCED.with(|silenced| {
        silenced.get_or_init(|| set_default(&Dispatch::none()));
    });
}

/// Adapts Tokio to the library's runtime traits.
#[derive(Debug, Clone)]
pub(crate) struct TokioRuntime(Tokio);

impl TokioRuntime {
    /// Uses the runtime of the current task.
    pub(crate) fn current() -> Self {
        Self(Tokio::current())
    }
}

impl RuntimeKit for TokioRuntime {}

impl Executor for TokioRuntime {
    type Task<T: Send + 'static> = <Tokio as Executor>::Task<T>;

    fn block_on<T, F: Future<Output = T>>(&self, future: F) -> T {
        self.0.block_on(future)
    }

    fn spawn<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        future: F,
    ) -> Task<Self::Task<T>> {
        self.0.spawn(future.with_subscriber(Dispatch::none()))
    }

    fn spawn_blocking<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
        &self,
        work: F,
    ) -> Task<Self::Task<T>> {
        self.0.spawn_blocking(work)
    }
}

impl Reactor for TokioRuntime {
    type TcpStream = Compat<Stream>;
    type Sleep = <Tokio as Reactor>::Sleep;

    fn register<H: io::Read + io::Write + Send + 'static>(
        &self,
        _socket: H,
    ) -> io::Result<impl FuturesRead + FuturesWrite + Send + Unpin + 'static> {
        Err::<Compat<Stream>, _>(io::ErrorKind::Unsupported.into())
    }

    fn sleep(&self, time: Duration) -> Self::Sleep {
        self.0.sleep(time)
    }

    fn interval(&self, time: Duration) -> impl FuturesStream<Item = Instant> + Send + 'static {
        self.0.interval(time)
    }

    fn tcp_connect_addr(
        &self,
        _address: SocketAddr,
    ) -> impl Future<Output = io::Result<Self::TcpStream>> + Send + 'static {
        ready(Err(io::ErrorKind::Unsupported.into()))
    }
}
