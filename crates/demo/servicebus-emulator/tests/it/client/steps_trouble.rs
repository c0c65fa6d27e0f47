//! The test steps in which the client is refused or loses its connection.
//!
//! Invariant: a refusal is recognised by its condition, never by its text.

use std::time::Duration;

use fe2o3_amqp::link::SendError;
use postrider_servicebus_emulator::Emulator;
use tokio::time::timeout;

use super::inbox::{Inbox, ReceiveMode};
use super::management::Management;
use super::post::{OutgoingMessage, post};
use super::steps::client;
use super::{Client, ClientError, Result, WITHIN, assert_refused, send};
use crate::sdk::inject_fault;

/// Before what was refused or lost is tried again.
const PAUSE: Duration = Duration::from_millis(20);

pub(super) async fn limits(emulator: &Emulator) {
    let mut client = client(emulator).await;
    let large = post(vec![b'x'; 300_000]);
    let mut plain = client.sender("plain").await.expect("it is there");
    // The link has announced its limit, so the message is refused without being sent.
    let error = plain.send(large.message()).await.expect_err("it is too large");
    assert!(matches!(error, SendError::MessageSizeExceeded(size) if size.max_size == 262_144));
    let mut sender = client.sender("large").await.expect("it is there");
    assert_eq!(sender.max_message_size(), Some(1024 * 1024));
    send(&mut sender, &large).await.expect("it is taken");
    let without = client.send("sessions", [post("no session")]).await;
    assert_refused(without, "amqp:not-allowed");
    assert_refused(client.send("missing", [post("nowhere")]).await, "amqp:not-found");
    client.close().await;
}

pub(super) async fn wrong_key(emulator: &Emulator) {
    let right = emulator.connection_string();
    let wrong = right.replace("SharedAccessKey=", "SharedAccessKey=not");
    assert_refused(Client::open(&wrong).await.map(|_| ()), "401");
}

/// The emulator rejects the first two transfers as busy: so it is sent a third time.
pub(super) async fn busy(emulator: &Emulator) {
    let mut client = client(emulator).await;
    let mut sender = client.sender("plain").await.expect("it is there");
    let persistent = post("persistent");
    for _ in 0..2 {
        assert_refused(send(&mut sender, &persistent).await, "com.microsoft:server-busy");
    }
    send(&mut sender, &persistent).await.expect("it is taken");
    client.close().await;
}

pub(super) async fn disabled(emulator: &Emulator) {
    let mut client = client(emulator).await;
    let sent = client.send("plain", [post("x")]).await;
    assert_refused(sent, "com.microsoft:entity-disabled");
    client.close().await;
}

pub(super) async fn full(emulator: &Emulator) {
    let mut client = client(emulator).await;
    let sent = client.send("plain", [post("x")]).await;
    assert_refused(sent, "amqp:resource-limit-exceeded");
    client.close().await;
}

pub(super) async fn recovers(emulator: &Emulator) {
    let mut sending = RetrySender(None);
    sending.send(emulator, &post("0")).await;
    for (number, name) in ["detach", "expire", "drop", "close"].into_iter().enumerate() {
        inject_fault(emulator, name);
        sending.send(emulator, &post((number + 1).to_string())).await;
    }
    let mut receiving = RetryReceiver(None);
    for name in ["", "detach", "drop"] {
        if !name.is_empty() {
            inject_fault(emulator, name);
        }
        receiving.take(emulator).await;
    }
}

async fn open(emulator: &Emulator) -> Result<Client> {
    Client::open(&emulator.connection_string()).await
}

/// A sender that connects anew when its connection is lost.
struct RetrySender(Option<(Client, fe2o3_amqp::Sender)>);

impl RetrySender {
    async fn send(&mut self, emulator: &Emulator, post: &OutgoingMessage<'_>) {
        let trying = async {
            while self.try_to_send(emulator, post).await.is_err() {
                self.0 = None;
                tokio::time::sleep(PAUSE).await;
            }
        };
        timeout(WITHIN, trying).await.expect("it is taken in the end");
    }

    async fn try_to_send(&mut self, emulator: &Emulator, post: &OutgoingMessage<'_>) -> Result<()> {
        if self.0.is_none() {
            let mut client = open(emulator).await?;
            let sender = client.sender("plain").await?;
            self.0 = Some((client, sender));
        }
        let (_, sender) = self.0.as_mut().expect("it was just made");
        send(sender, post).await
    }
}

/// A receiver that connects anew when its connection is lost.
struct RetryReceiver(Option<(Client, Inbox, Management)>);

impl RetryReceiver {
    /// Receives one message and completes it.
    async fn take(&mut self, emulator: &Emulator) {
        let trying = async {
            while self.try_to_take(emulator).await.is_err() {
                self.0 = None;
                tokio::time::sleep(PAUSE).await;
            }
        };
        timeout(WITHIN, trying).await.expect("it comes in the end");
    }

    async fn try_to_take(&mut self, emulator: &Emulator) -> Result<()> {
        if self.0.is_none() {
            let mut client = open(emulator).await?;
            let inbox = client.inbox("plain", ReceiveMode::Locked).await?;
            let management = client.management("plain").await?;
            self.0 = Some((client, inbox, management));
        }
        let (_, inbox, management) = self.0.as_mut().expect("it was just made");
        let got = inbox.receive_one().await?;
        inbox.complete(&got).await?;
        // What is asked after it on the same connection is answered after it. The link may have
        // been taken away in between: then the message is still there, and was not completed.
        let number = got.sequence_number();
        let left = management.peek(number, 1).await?;
        match left.first() {
            Some(left) if left.sequence_number() == number => {
                Err(ClientError::Lost(format!("message {number} was not completed")))
            }
            _ => Ok(()),
        }
    }
}
