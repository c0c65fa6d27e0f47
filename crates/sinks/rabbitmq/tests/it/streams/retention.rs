//! A stream that retention has emptied: it keeps the last publishing id, but no message.

use postrider_servers::fixtures::rabbitmq::to_value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;
use crate::one;

/// Sends a frame of the stream protocol, and returns the key of the last of `answers` frames.
async fn exchange_frames(socket: &mut TcpStream, key: u8, parts: &[&[u8]], answers: usize) -> u8 {
    let body = parts.concat();
    let size = u32::try_from(body.len() + 4).expect("small").to_be_bytes();
    socket.write_all(&[&size[..], &[0, key, 0, 1], &body].concat()).await.expect("sent");
    let mut frame = vec![0; 2];
    for _ in 0..answers {
        frame.resize(socket.read_u32().await.expect("a size") as usize, 0);
        socket.read_exact(&mut frame).await.expect("a frame");
    }
    frame[1]
}

/// Stores a consumer's offset many times, which fills segments without adding a message. Returns
/// whether a message is left.
async fn store_offsets(broker: &Broker) -> bool {
    const NUMBER: &[u8] = &[0, 0, 0, 1];
    const DELIVER: u8 = 0x08;
    let socket = &mut TcpStream::connect(broker.address()).await.expect("connected");
    socket.set_nodelay(true).expect("set");
    let length = u16::try_from(broker.stream.len()).expect("short").to_be_bytes();
    let stream = [&length[..], broker.stream.as_bytes()].concat();
    // The login: properties, mechanisms, password, tune and open.
    exchange_frames(socket, 0x11, &[NUMBER, &[0; 4]], 1).await;
    exchange_frames(socket, 0x12, &[NUMBER], 1).await;
    exchange_frames(socket, 0x13, &[NUMBER, b"\0\x05PLAIN\0\0\0\x0c\0guest\0guest"], 2).await;
    exchange_frames(socket, 0x14, &[&[0, 0x10, 0, 0, 0, 0, 0, 0]], 0).await;
    exchange_frames(socket, 0x15, &[NUMBER, b"\0\x01/"], 1).await;
    for _ in 0..20 {
        exchange_frames(socket, 0x0a, &[b"\0\x06reader", &stream, &[0; 8]], 0).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // Subscribe from the first message, and see what comes before the answer to unsubscribing.
    exchange_frames(socket, 0x07, &[NUMBER, &[1], &stream, &[0, 1, 0, 1, 0, 0, 0, 0]], 1).await;
    exchange_frames(socket, 0x0c, &[NUMBER, &[1]], 1).await == DELIVER
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_producer_publishes_to_a_stream_that_retention_has_emptied() {
    let shared = Broker::shared().await;
    let broker = Broker::without_stream(shared.amqp, shared.url).await;
    let arguments = [
        ("x-queue-type", to_value("stream")),
        ("x-stream-max-segment-size-bytes", AMQPValue::LongInt(1_000)),
        ("x-max-length-bytes", AMQPValue::LongInt(5_000)),
    ];
    broker.client.declare_queue(&broker.stream, &arguments).await.expect("made");
    confirm(&sink(&broker.config()), &[one("a", 1)]).await;
    let empty = async { while store_offsets(&broker).await {} };
    tokio::time::timeout(Duration::from_secs(60), empty).await.expect("the message is removed");
    let events = [one("a", 2), one("a", 3)];
    confirm(&sink(&broker.config()), &events).await;
    expect_duplicates(&sink(&broker.config()), &events).await;
    assert_eq!(broker.read_ids().await, ids_of(&events));
}
