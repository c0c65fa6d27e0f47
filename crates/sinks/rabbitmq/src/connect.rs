//! One AMQP 0-9-1 connection to the broker: opening it and its channels, and ending it.
//!
//! Invariant: a channel has at most one batch in flight, so a returned message, or an error that
//! closes the channel, belongs to that batch. A connection never reuses a channel number, because
//! the client library would report the error that closed the old channel on the new one.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_rs::Runtime;
use futures_util::{FutureExt, Stream as FuturesStream, StreamExt};
use lapin::options::ConfirmSelectOptions;
use lapin::uri::{AMQPQueryString, AMQPUri};
use lapin::{AsyncTcpStream, Channel, ConnectionProperties, Event};
use postrider_core::{Error, ErrorKind, Result, lock};
use postrider_transport::{CutOnDrop, Filter, FilterHandle, FrameScanner, Stream};
use tokio::time::timeout;
use tokio_util::compat::TokioAsyncReadCompatExt;

use crate::error::{channel_limit_error, connect_error, parse_channel_limit};
use crate::frames::{CloseReason, FRAME_MAX, FrameLimits};
use crate::in_flight::InFlight;
use crate::login::{Address, Login};
use crate::reach;
use crate::runtime::{TokioRuntime, silence_this_thread};

/// The heartbeat interval in seconds. With events in flight, the sink's `timeout` detects a silent
/// connection much earlier.
const HEARTBEAT_S: u16 = 10;
/// The reason to show if the broker blocked the connection without giving one.
const NO_REASON: &str = "connection.blocked";

/// A connection to one server, with its channels.
pub(crate) struct Connection {
    inner: lapin::Connection,
    cutter: CutOnDrop,
    filter: FilterHandle,
    pub(crate) close_reason: CloseReason,
    pub(crate) major_version: Option<u8>,
    /// Whether the sink may send to its queue, once it has found that queue.
    pub(crate) verdict: tokio::sync::Mutex<Option<Result<()>>>,
    /// Whether the connection takes no new events. Those in flight may still be answered.
    is_retired: AtomicBool,
    /// Whether a caller has stopped waiting for the answer to an event in flight.
    is_abandoned: AtomicBool,
    /// How many channels were opened so far. Beyond `retire_after` the connection is retired, and
    /// beyond `channel_max` no channel can be opened.
    channel_count: AtomicUsize,
    retire_after: usize,
    channel_max: usize,
    pub(crate) in_flight: InFlight,
    notices: Mutex<ConnectionEvents>,
}

/// The broker's notifications about the connection, and its latest reason for blocking it.
struct ConnectionEvents {
    events: Pin<Box<dyn FuturesStream<Item = Event> + Send>>,
    reason: String,
}

impl Connection {
    /// Connects to one server and logs in.
    pub(crate) async fn open(
        address: &Address,
        login: &Login,
        max_events: usize,
        channels: Option<usize>,
    ) -> Result<Self> {
        let (stream, cutter) = reach::open_stream(address, login).await?;
        let rules = FrameLimits::default();
        let returns = rules.returns.clone();
        let close_reason = rules.close_reason.clone();
        let major_version = Arc::clone(&rules.major_version);
        let (stream, filter) = Filter::new(stream, FrameScanner::new(rules));
        let stream: Stream = Box::new(stream);
        let query = AMQPQueryString {
            heartbeat: Some(HEARTBEAT_S),
            frame_max: Some(FRAME_MAX),
            ..Default::default()
        };
        let uri = AMQPUri { vhost: address.vhost.clone(), query, ..AMQPUri::default() };
        let properties = ConnectionProperties::default()
            .with_connection_name("postrider".into())
            .with_auth_provider(address.auth.clone());
        let socket = Mutex::new(Some(stream.compat()));
        // The library calls this on its own thread, and only once, since it never reconnects.
        let connect = async move |_: AMQPUri, _: Runtime<TokioRuntime>| {
            silence_this_thread();
            let stream = lock(&socket).take();
            let gone = || lapin::Error::from(io::Error::from(io::ErrorKind::NotConnected));
            stream.map(AsyncTcpStream::Plain).ok_or_else(gone)
        };
        let runtime = Runtime::new(TokioRuntime::current());
        let inner = lapin::Connection::connector(uri, runtime, connect, properties).await;
        let inner = inner.map_err(|failure| filter.explain(connect_error(&failure)))?;
        filter.finish_login();
        let notices = Box::pin(inner.events_listener());
        let channel_max = usize::from(inner.configuration().channel_max()).max(1);
        // Each event in flight may need a channel number. Twice as many are kept in reserve for
        // channels that the broker closes.
        let events = max_events.min(channel_max / 3).max(1);
        let in_flight = InFlight::new(events, channels, returns, cutter.end_token().clone());
        Ok(Self {
            inner,
            cutter,
            filter,
            close_reason,
            major_version: major_version.get().copied(),
            verdict: tokio::sync::Mutex::default(),
            is_retired: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
            channel_count: AtomicUsize::new(0),
            // Stop taking events early enough that each event in flight can still open a channel.
            retire_after: (channel_max - events).max(1),
            channel_max,
            in_flight,
            notices: Mutex::new(ConnectionEvents { events: notices, reason: NO_REASON.to_owned() }),
        })
    }

    /// Returns an error that names the limit which ended the connection, or else `error` itself.
    pub(crate) fn explain(&self, error: Error) -> Error {
        match self.close_reason.get().filter(|reason| parse_channel_limit(reason).is_some()) {
            Some(reason) if error.kind() == ErrorKind::Transient => channel_limit_error(reason),
            _ => self.filter.explain(error),
        }
    }

    /// Returns an idle channel in confirm mode.
    ///
    /// # Errors
    /// If no channel can be opened. No event is to blame for that.
    pub(crate) async fn acquire_channel(&self) -> lapin::Result<Channel> {
        if let Some(channel) = self.in_flight.take_idle_channel() {
            return Ok(channel);
        }
        let channel = self.open_channel().await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        Ok(channel)
    }

    /// Opens a new channel, with a number that no earlier channel had.
    pub(crate) async fn open_channel(&self) -> lapin::Result<Channel> {
        let count = self.channel_count.fetch_add(1, Ordering::Relaxed) + 1;
        if count > self.retire_after {
            self.retire();
        }
        if count > self.channel_max {
            return Err(lapin::ErrorKind::ChannelsLimitReached.into());
        }
        self.inner.create_channel().await
    }

    /// Returns the negotiated size of the largest frame, in bytes.
    pub(crate) fn frame_max(&self) -> usize {
        usize::try_from(self.inner.configuration().frame_max()).unwrap_or(usize::MAX)
    }

    /// Returns whether new events may be sent on this connection.
    pub(crate) fn is_up(&self) -> bool {
        !self.is_retired.load(Ordering::SeqCst) && self.is_connected()
    }

    /// Returns whether the connection is alive. After it fails, the client library reports the
    /// connection's error for every event, so such an answer says nothing about the event.
    pub(crate) fn is_connected(&self) -> bool {
        !self.cutter.end_token().is_cancelled() && self.inner.status().connected()
    }

    /// Returns why the broker has blocked this connection, if it has.
    pub(crate) fn blocked_reason(&self) -> Option<String> {
        let mut notices = lock(&self.notices);
        while let Some(Some(event)) = notices.events.next().now_or_never() {
            if let Event::ConnectionBlocked(reason) = event {
                notices.reason = reason;
            }
        }
        self.inner.status().blocked().then(|| notices.reason.clone())
    }

    /// Stops accepting events, which then go to a new connection. Callers may keep waiting for
    /// answers. But if a caller has given up on an event in flight, the connection is cut, so that
    /// this event cannot arrive after events of the new connection.
    fn retire(&self) {
        self.is_retired.store(true, Ordering::SeqCst);
        if self.is_abandoned.load(Ordering::SeqCst) {
            self.cut();
        }
    }

    /// Records that nobody waits any more for the answer to an in-flight event.
    pub(crate) fn mark_abandoned(&self) {
        self.is_abandoned.store(true, Ordering::SeqCst);
        if self.is_retired.load(Ordering::SeqCst) {
            self.cut();
        }
    }

    /// Cuts the connection at once, so that nothing more is sent.
    pub(crate) fn cut(&self) {
        self.is_retired.store(true, Ordering::SeqCst);
        self.cutter.cut();
    }

    /// Waits until the connection is gone.
    pub(crate) async fn wait_until_closed(&self) {
        self.cutter.end_token().cancelled().await;
    }

    /// Closes the connection gracefully, or cuts it if that fails.
    pub(crate) async fn close(&self, within: Duration) {
        self.is_retired.store(true, Ordering::SeqCst);
        // If this fails, the broker still sees the connection end.
        let _ = timeout(within, self.inner.close(200, "OK".into())).await;
        self.cut();
    }
}
