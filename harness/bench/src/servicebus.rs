//! Azure Service Bus as a sink, against the emulator in this process.
//!
//! Invariant: what is counted is what the emulator stored, and every run has a queue of its own.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use fe2o3_amqp::sasl_profile::SaslProfile;
use fe2o3_amqp::types::definitions::SenderSettleMode;
use fe2o3_amqp::types::messaging::message::__private::Serializable;
use fe2o3_amqp::types::messaging::{
    ApplicationProperties, Batch, Data, Message, MessageAnnotations, Properties,
};
use fe2o3_amqp::{Connection, Sendable, Sender, Session};
use futures_util::stream::{StreamExt, iter};
use postrider_core::{
    ContentType, EventId, EventType, Key, NewEvent, Outcome, PartitionId, Position, Publish,
    Record, Secret, Sink, Timestamp, Topic,
};
use postrider_relay::SystemClock;
use postrider_servicebus_emulator::{Config, Counts, Emulator, Entity};
use postrider_sink_servicebus::{ServiceBus, ServiceBusConfig, TOPIC_PROPERTY};
use tokio::net::TcpStream;
use tokio::runtime::Builder;
use uuid::Uuid;

use crate::figure::{Goal, Report, Samples};

const QUEUE: &str = "events";
const ADDED_LATENCY: Duration = Duration::from_millis(20);
/// The message format of a batch of Service Bus.
const BATCH_FORMAT: u32 = 0x8001_3700;
/// Events of one call: within the sink's limit, and sent well within the call's time.
const CALL_EVENTS: usize = 2_500;

/// How much is sent.
#[derive(Clone, Copy)]
struct Workload {
    events: usize,
    sessions: usize,
    /// By the baseline, which needs longer for each.
    alone: usize,
}

/// What a run took, and what arrived in it.
struct RunResult {
    events_per_second: f64,
    counts: Counts,
}

/// Measures all figures.
///
/// # Errors
/// When the emulator can't be started, or an event is not confirmed.
pub(crate) fn run(report: &mut Report, runs: usize, smoke: bool) -> Result<()> {
    let amount = if smoke {
        Workload { events: 500, sessions: 50, alone: 50 }
    } else {
        Workload { events: 10_000, sessions: 1_000, alone: 2_000 }
    };
    let runs = if smoke { 1 } else { runs };
    Builder::new_multi_thread().enable_all().build()?.block_on(measure(report, amount, runs))
}

async fn measure(report: &mut Report, amount: Workload, runs: usize) -> Result<()> {
    let Workload { events, sessions, .. } = amount;
    let batched = format!("{events} events over {sessions} sessions, in batches");
    if report.begin_if_selected(&batched) {
        let mut pairs = Vec::new();
        let mut last = Counts::default();
        for _ in 0..runs {
            let alone = send_one_by_one(amount.alone, Duration::ZERO).await?;
            let batches = send_in_batches(amount, Duration::ZERO).await?;
            pairs.push((batches.events_per_second, alone.events_per_second));
            last = batches.counts;
        }
        report.add_ratio(&batched, &pairs, "events/s", Goal::AtLeast(5.0));
        for (what, count) in [
            ("transfers of them", last.transfers),
            ("batches among these", last.batches),
            ("round trips of them", last.round_trips),
        ] {
            report.add_absolute(what, &Samples(vec![count as f64]), "", None);
        }
    }
    let bare = "batches against a bare AMQP loop";
    if report.begin_if_selected(bare) {
        // Both sides are too fast to be timed with less.
        let factor = report.size().pick(1, 10, 10);
        let events = events * factor;
        let sessions = sessions * factor;
        let amount = Workload { events, sessions, ..amount };
        let mut pairs = Vec::new();
        for run in 0..runs {
            let before = if run % 2 == 1 { Some(send_bare(amount).await?) } else { None };
            let sink = send_in_batches(amount, Duration::ZERO).await?;
            let alone = match before {
                Some(before) => before,
                None => send_bare(amount).await?,
            };
            ensure!(sink.counts.batches == alone.counts.batches, "the sides sent other batches");
            pairs.push((sink.events_per_second, alone.events_per_second));
        }
        report.add_ratio(bare, &pairs, "events/s", Goal::AtLeast(0.8));
    }
    let late = "batches with 20 ms of latency added";
    if report.begin_if_selected(late) {
        let mut pairs = Vec::new();
        for _ in 0..runs {
            let near = send_in_batches(amount, Duration::ZERO).await?;
            let far = send_in_batches(amount, ADDED_LATENCY).await?;
            pairs.push((far.events_per_second, near.events_per_second));
        }
        report.add_ratio(late, &pairs, "events/s", Goal::AtLeast(0.5));
    }
    Ok(())
}

/// Sends as a relay does: a few calls at a time, each with many keys.
async fn send_in_batches(amount: Workload, latency: Duration) -> Result<RunResult> {
    let Workload { events, sessions, .. } = amount;
    let (emulator, sink) = open(latency).await?;
    let records: Vec<Record> = (0..events).map(|n| record(n, n % sessions)).collect();
    let limits = sink.capabilities();
    // Keys in flight are each in one call alone, as the relay has it.
    let count = limits.max_in_flight.max(events / CALL_EVENTS);
    let calls: Vec<Vec<Record>> = (0..count)
        .map(|call| {
            let mine = |n: &usize| n % sessions % count == call;
            (0..events).filter(mine).map(|n| records[n].clone()).collect()
        })
        .collect();
    let begin = Instant::now();
    let done: Vec<Result<()>> = iter(&calls)
        .map(|records| publish(&sink, records))
        .buffer_unordered(limits.max_in_flight)
        .collect()
        .await;
    let took = begin.elapsed();
    done.into_iter().collect::<Result<()>>()?;
    sink.close().await?;
    finish(emulator, events, took).await
}

/// The baseline: one message in each transfer, and the next one after its settlement.
async fn send_one_by_one(events: usize, latency: Duration) -> Result<RunResult> {
    let (emulator, sink) = open(latency).await?;
    let records: Vec<Record> = (0..events).map(|n| record(n, n % 1_000)).collect();
    let begin = Instant::now();
    for record in &records {
        publish(&sink, std::slice::from_ref(record)).await?;
    }
    let took = begin.elapsed();
    sink.close().await?;
    finish(emulator, events, took).await
}

/// The sink's AMQP library by itself: the same batches, with as many transfers in flight.
///
/// The messages are made before the time begins, and encoded within it.
async fn send_bare(amount: Workload) -> Result<RunResult> {
    let Workload { events, sessions, .. } = amount;
    let config = configure_emulator();
    let login = SaslProfile::Plain {
        username: config.shared_access_key_name.clone(),
        password: config.shared_access_key.clone(),
    };
    let emulator = Emulator::start(config).await?;
    let socket = TcpStream::connect(emulator.address()).await?;
    socket.set_nodelay(true)?;
    let connection = Connection::builder().container_id("bare").hostname("localhost");
    let mut connection = connection.sasl_profile(login).open_with_stream(socket).await?;
    let mut session = Session::begin(&mut connection).await?;
    let sender = Sender::builder().name("bare").target(QUEUE);
    let mut sender =
        sender.sender_settle_mode(SenderSettleMode::Unsettled).attach(&mut session).await?;
    let build = |session| (session..events).step_by(sessions).map(move |n| record(n, session));
    let batches: Vec<Vec<Message<Data>>> =
        (0..sessions).map(|session| build(session).map(build_message).collect()).collect();
    let in_flight = ServiceBusConfig::new().in_flight;
    let begin = Instant::now();
    let mut waiting = VecDeque::new();
    for (number, messages) in batches.iter().enumerate() {
        waiting.push_back(sender.send_batchable(encode_batch(messages)?).await?);
        let may_stay = if number + 1 == sessions { 0 } else { in_flight - 1 };
        for outcome in waiting.drain(..waiting.len().saturating_sub(may_stay)) {
            ensure!(outcome.await?.is_accepted(), "a batch was not accepted");
        }
    }
    finish(emulator, events, begin.elapsed()).await
}

/// Builds the message that the sink makes of a record.
fn build_message(Record { event, .. }: Record) -> Message<Data> {
    let key = event.key().as_str();
    let properties = Properties::builder()
        .message_id(event.id().to_string())
        .group_id(key.to_owned())
        .subject(event.event_type().as_str())
        .content_type(event.content_type().as_str());
    let topic = ApplicationProperties::builder().insert(TOPIC_PROPERTY, event.topic().as_str());
    Message::builder()
        .message_annotations(
            MessageAnnotations::builder().insert("x-opt-partition-key", key).build(),
        )
        .properties(properties.build())
        .application_properties(topic.build())
        .data(event.payload().to_vec())
        .build()
}

/// Encodes each message as a data section, in an envelope with the first one's properties.
fn encode_batch(messages: &[Message<Data>]) -> Result<Sendable<Batch<Data>>> {
    let encode = |message| serde_amqp::to_vec(&Serializable(message)).map(Data::from);
    let sections: Vec<Data> = messages.iter().map(encode).collect::<Result<_, _>>()?;
    let envelope = Message::builder()
        .message_annotations(messages[0].message_annotations.clone())
        .properties(messages[0].properties.clone())
        .data_batch(sections);
    Ok(Sendable::builder().message(envelope.build()).message_format(BATCH_FORMAT).build())
}

fn configure_emulator() -> Config {
    Config::default().with_queue(QUEUE, Entity { requires_session: true, ..Entity::default() })
}

async fn open(latency: Duration) -> Result<(Emulator, ServiceBus)> {
    let emulator = Emulator::start(configure_emulator()).await?;
    let mut config =
        ServiceBusConfig::new().connection_string(Secret::new(emulator.connection_string()));
    config.entity = Some(QUEUE.to_owned());
    let sink = ServiceBus::new(&config, Arc::new(SystemClock))?;
    sink.check().await?;
    emulator.faults().set_latency(latency);
    Ok((emulator, sink))
}

async fn finish(emulator: Emulator, events: usize, took: Duration) -> Result<RunResult> {
    let counts = emulator.entity(QUEUE).counts();
    ensure!(counts.messages == events as u64, "{} of {events} arrived", counts.messages);
    emulator.stop().await;
    Ok(RunResult { events_per_second: events as f64 / took.as_secs_f64(), counts })
}

async fn publish(sink: &ServiceBus, records: &[Record]) -> Result<()> {
    let partition = PartitionId::numbered(0, 1);
    for outcome in sink.publish(Publish::new(&partition, records)).await {
        ensure!(matches!(outcome, Outcome::Confirmed), "{outcome:?}");
    }
    Ok(())
}

fn record(number: usize, session: usize) -> Record {
    let event = NewEvent::builder(
        Key::new(format!("customer-{session}")).expect("valid"),
        Topic::new("orders").expect("valid"),
        EventType::new("OrderPlaced").expect("valid"),
    )
    .payload(ContentType::new("application/json").expect("valid"), Bytes::from(vec![b' '; 250]))
    .build()
    .expect("valid")
    .identified(|| EventId::from_uuid(Uuid::from_u128(number as u128 + 1)));
    Record { position: Position::START, appended_at: Timestamp::from_millis(0), event }
}
