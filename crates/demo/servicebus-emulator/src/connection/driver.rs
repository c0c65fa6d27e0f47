//! Runs a connection on a socket.
//!
//! What lives here: reading, writing, time-outs, heartbeats, the emulator's end. What does not:
//! what any byte means.
//! Invariant: what the connection holds in the broker is given back however the socket ends.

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

/// A peer that does not open the connection within this time is nobody.
const OPEN_WITHIN: Duration = Duration::from_secs(20);
/// How long a last frame may take to leave.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);
/// How much is read at once.
const READ_BYTES: usize = 64 * 1024;
/// Never, for a timer.
const FAR: Duration = Duration::from_secs(24 * 60 * 60);

/// Serves one client until it or the emulator ends.
pub(crate) async fn serve(stream: TcpStream, shared: Arc<Shared>, stop: CancellationToken) {
    // Answers are small and awaited.
    let _ = stream.set_nodelay(true);
    // Before the first byte, so that a fault from now on reaches this connection.
    let commands = shared.faults.commands();
    let accepted = stop.run_until_cancelled(timeout(OPEN_WITHIN, Socket::accept(stream))).await;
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
        // The peer may have stopped reading: then its close is not worth waiting for.
        let _ = timeout(CLOSE_WITHIN, finish(&mut socket, &mut connection)).await;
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
    let opened_by = Instant::now() + OPEN_WITHIN;
    let mut last_write = Instant::now();
    let mut tick_ms: Option<i64> = None;
    loop {
        // The clock may have been moved past it.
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
        let mut wake = due.into_iter().flatten().min().unwrap_or(Instant::now() + FAR);
        if !connection.is_running() {
            wake = wake.min(opened_by);
        }
        input.reserve(READ_BYTES);
        let reads = !connection.out().is_full();
        tokio::select! {
            read = socket.read(&mut input), if reads => {
                if read? == 0 {
                    return Ok(());
                }
                // A fault holds from the next frame, also if both waited for this task.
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
                if !connection.is_running() && Instant::now() >= opened_by {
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

/// Waits for the next command. A connection that has missed some is dropped.
async fn receive_command(commands: &mut Receiver<Command>) -> Command {
    commands.recv().await.unwrap_or(Command::Drop)
}

/// Returns when the connection's next timer is due.
fn next_tick(at_ms: Option<i64>, shared: &Shared) -> Option<Instant> {
    let at_ms = at_ms?;
    let left = at_ms.saturating_sub(shared.broker.clock.now_ms()).max(1);
    Some(Instant::now() + Duration::from_millis(left.unsigned_abs()).min(FAR))
}

/// Writes what may leave; whether there was anything.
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

/// Writes what is left, each frame at its time.
async fn finish(socket: &mut Socket, connection: &mut Connection) -> std::io::Result<()> {
    while !connection.out().is_empty() {
        if let Some(due) = connection.out().next_due() {
            sleep_until(due).await;
        }
        write_due(socket, connection).await?;
    }
    socket.shut_down().await?;
    // A reset could take the last frame from a peer that is still sending: hear it out.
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
