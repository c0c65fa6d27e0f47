//! Runs a connection on a socket: reading, writing, timeouts and heartbeats.
//!
//! Invariant: the locks that the connection's receivers hold on Service Bus sessions are released
//! however the socket ends.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use tokio::net::TcpStream;
use tokio::sync::broadcast::Receiver;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::Connection;
use super::socket::Socket;
use crate::faults::Command;
use crate::refusal::{Refusal, condition};
use crate::shared::Shared;

/// A client that does not open the AMQP connection within this time is disconnected.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long writing the last frames and closing the socket may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The buffer space for one read from the socket.
const READ_BYTES: usize = 64 * 1024;
/// The longest that a connection's task sleeps. It sleeps this long if no timer is set.
const SLEEP_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Serves one client until the connection ends or the emulator stops.
pub(crate) async fn serve(stream: TcpStream, shared: Arc<Shared>, stop: CancellationToken) {
    // Replies are small and the client waits for them, so send them without delay.
    let _ = stream.set_nodelay(true);
    // Subscribe before reading the first byte, so that every fault that a test injects later
    // reaches this connection.
    let commands = shared.faults.commands();
    let accepted = stop.run_until_cancelled(timeout(OPEN_TIMEOUT, Socket::accept(stream))).await;
    let Some(Ok(Ok(mut socket))) = accepted else { return };
    if matches!(socket, Socket::Web(_)) {
        shared.websockets.fetch_add(1, Ordering::Relaxed);
    }
    let mut connection = Connection::new(Arc::clone(&shared));
    let ended = run(&mut socket, &mut connection, commands, &shared, &stop).await;
    connection.release();
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection broke");
    } else if !connection.is_dropped() {
        // The peer may have stopped reading, so the wait for an orderly close is limited.
        let _ = timeout(CLOSE_TIMEOUT, finish(&mut socket, &mut connection)).await;
    }
}

async fn run(
    socket: &mut Socket,
    connection: &mut Connection,
    mut commands: Receiver<Command>,
    shared: &Shared,
    stop: &CancellationToken,
) -> std::io::Result<()> {
    let mut input = BytesMut::new();
    let mut changes = shared.broker.watch_changes();
    let open_deadline = Instant::now() + OPEN_TIMEOUT;
    let mut last_write = Instant::now();
    let mut tick_ms: Option<i64> = None;
    loop {
        // A test may have moved the emulator's clock past the next timer.
        if tick_ms.is_some_and(|at_ms| at_ms <= shared.broker.clock.now_ms()) {
            connection.tick();
        }
        if write_due(socket, connection).await? {
            last_write = Instant::now();
            connection.pump();
        }
        if connection.is_over() {
            return Ok(());
        }
        let beat = connection.heartbeat().map(|beat| last_write + beat);
        tick_ms = connection.next_tick_ms();
        let due = [connection.out().next_due(), beat, next_tick(tick_ms, shared)];
        let mut wake = due.into_iter().flatten().min().unwrap_or(Instant::now() + SLEEP_MAX);
        if !connection.is_running() {
            wake = wake.min(open_deadline);
        }
        input.reserve(READ_BYTES);
        let reads = !connection.out().is_full();
        tokio::select! {
            read = socket.read(&mut input), if reads => {
                if read? == 0 {
                    return Ok(());
                }
                // An injected fault must apply to the next frame, so handle the waiting fault
                // commands before the bytes that were just read.
                while !commands.is_empty() {
                    connection.handle_command(&receive_command(&mut commands).await);
                }
                connection.receive(&mut input);
            }
            changed = changes.changed() => {
                if changed.is_err() {
                    return Ok(());
                }
                connection.pump();
            }
            command = receive_command(&mut commands) => connection.handle_command(&command),
            () = sleep_until(wake) => {
                if !connection.is_running() && Instant::now() >= open_deadline {
                    return Ok(());
                }
                if connection.heartbeat().is_some_and(|beat| last_write.elapsed() >= beat) {
                    connection.out().push_heartbeat();
                }
                connection.tick();
            }
            () = stop.cancelled() => {
                let text = "The emulator is stopping.";
                let refusal = Refusal::new(condition::CONNECTION_FORCED, text);
                connection.handle_command(&Command::Close(refusal));
            }
        }
    }
}

/// Waits for the next command of an injected fault. If the connection has fallen behind and missed
/// commands, it returns `Command::Drop`.
async fn receive_command(commands: &mut Receiver<Command>) -> Command {
    commands.recv().await.unwrap_or(Command::Drop)
}

/// Returns when the connection's next timer is due.
fn next_tick(at_ms: Option<i64>, shared: &Shared) -> Option<Instant> {
    let at_ms = at_ms?;
    let left = at_ms.saturating_sub(shared.broker.clock.now_ms()).max(1);
    Some(Instant::now() + Duration::from_millis(left.unsigned_abs()).min(SLEEP_MAX))
}

/// Writes the frames that are due, and returns whether there were any.
async fn write_due(socket: &mut Socket, connection: &mut Connection) -> std::io::Result<bool> {
    let mut output = BytesMut::new();
    while let Some(frame) = connection.pop_due(Instant::now()) {
        output.extend_from_slice(&frame);
    }
    if output.is_empty() {
        return Ok(false);
    }
    socket.write(&output).await?;
    Ok(true)
}

/// Writes the remaining frames, each when it is due, and closes the socket.
async fn finish(socket: &mut Socket, connection: &mut Connection) -> std::io::Result<()> {
    while !connection.out().is_empty() {
        if let Some(due) = connection.out().next_due() {
            sleep_until(due).await;
        }
        write_due(socket, connection).await?;
    }
    socket.shut_down().await?;
    // Read until the peer closes. Closing with unread bytes would send a TCP reset, and the peer
    // could lose our last frame.
    while socket.read(&mut BytesMut::with_capacity(READ_BYTES)).await? > 0 {}
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::config::Config;
    use crate::wire::frame::AMQP_HEADER;

    /// A late fault can hit a client that is still recovering from the one before. Microsoft's
    /// client for JavaScript then hangs.
    #[tokio::test]
    async fn a_fault_takes_effect_before_bytes_that_arrive_after_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("it is bound");
        // `select!` chooses at random.
        for _ in 0..32 {
            let shared = Arc::new(Shared::new(Config::default()));
            let mut peer = TcpStream::connect(address).await.expect("it listens");
            let (socket, _) = listener.accept().await.expect("the peer has connected");
            let mut served = pin!(serve(socket, Arc::clone(&shared), CancellationToken::new()));
            timeout(Duration::ZERO, &mut served).await.expect_err("it waits for the peer");

            shared.inject().drop_connections();
            peer.write_all(&AMQP_HEADER).await.expect("the socket is open");
            // Lets the runtime notice the bytes, so that both are ready at the next poll.
            tokio::time::sleep(Duration::from_millis(5)).await;
            served.await;
            assert_eq!(peer.read(&mut [0; 8]).await.unwrap_or_default(), 0, "it answered");
        }
    }
}
