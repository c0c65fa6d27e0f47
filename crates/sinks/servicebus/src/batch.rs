//! Fills one AMQP transfer with as many messages of one Service Bus session (one key) as the link's
//! limits allow.
//!
//! Invariant: the size that `fill` computes for a batch is exactly its encoded size, and is within
//! the link's limits.
//!
//! The batch format is Service Bus's own. An envelope carries the first message's id, session id
//! and partition key. It has one data section for each message, which holds the whole encoded
//! message.

use fe2o3_amqp::types::messaging::message::__private::Serializable;
use fe2o3_amqp::types::messaging::{Batch, Data, Message, SerializableBody};
use postrider_core::{Error, Record, Result};

use crate::codes;
use crate::encode::MessageEncoder;

/// The AMQP `message-format` that Service Bus uses for a batch.
pub(crate) const BATCH_FORMAT: u32 = 0x8001_3700;
/// Most messages in one batch, by the service's own limit.
pub(crate) const MAX_BATCH_MESSAGES: usize = 4_500;
/// The batch limit in bytes, if the link allows larger messages but names no batch limit. Only the
/// premium tier allows large messages, and never in batches.
const LARGE_ENTITY_BATCH_BYTES: usize = 1024 * 1024;
/// The bytes of a message that are reserved for its id, properties and framing. The payload limit,
/// which the relay also checks, is the message limit minus this number. A message with more
/// metadata is still sent if its encoded size is within the message limit.
const METADATA_BYTES: usize = 512;

/// The size limits of the link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Most bytes of one message, as encoded.
    pub(crate) message_bytes: usize,
    /// Most bytes of one batch, with its envelope.
    pub(crate) batch_bytes: usize,
}

impl Limits {
    /// Reads the limits from the link's `max-message-size` and, if present, its batch size
    /// property.
    pub(crate) fn new(message: Option<u64>, batch: Option<u64>) -> Self {
        let bytes = |limit: u64| usize::try_from(limit).unwrap_or(usize::MAX);
        let message_bytes = message.filter(|limit| *limit > 0).map_or(usize::MAX, bytes);
        let batch_bytes = batch.filter(|limit| *limit > 0).map_or(LARGE_ENTITY_BATCH_BYTES, bytes);
        Self { message_bytes, batch_bytes: batch_bytes.min(message_bytes) }
    }

    /// Returns the size limit of a payload, or `None` if the link has no limit.
    pub(crate) fn payload_bytes(&self) -> Option<usize> {
        (self.message_bytes < usize::MAX).then(|| self.message_bytes.saturating_sub(METADATA_BYTES))
    }
}

/// The content of one AMQP transfer.
pub(crate) enum Transfer {
    /// A single message, without an envelope.
    One(Message<Data>),
    /// Several messages in an envelope.
    Many(Message<Batch<Data>>),
}

/// The first events of a key, ready to be sent.
pub(crate) struct PreparedTransfer {
    /// The number of events in the transfer.
    pub(crate) count: usize,
    pub(crate) transfer: Transfer,
}

/// Builds a transfer from the first record and as many following records as fit, up to `max_count`.
/// All records have the same key.
///
/// # Errors
/// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) if the first record is too large
/// for the link or can't be encoded. If a later record has such a fault, the batch ends before it,
/// without an error.
pub(crate) fn fill(
    encoder: &MessageEncoder,
    records: &[&Record],
    limits: Limits,
    max_count: usize,
) -> Result<PreparedTransfer> {
    let first = records.first().expect("a batch is filled with something");
    let (message, encoded) = encode(encoder, first, limits)?;
    let empty = encoder.encode_envelope(first, Batch::<Data>::new(Vec::new()))?;
    let mut bytes = to_bytes(&empty)?.len() + section_bytes(encoded.len());
    let mut sections = vec![encoded];
    for record in records.iter().skip(1).take(max_count.clamp(1, MAX_BATCH_MESSAGES) - 1) {
        let Ok((_, encoded)) = encode(encoder, record, limits) else { break };
        bytes += section_bytes(encoded.len());
        if bytes > limits.batch_bytes {
            break;
        }
        sections.push(encoded);
    }
    let count = sections.len();
    let transfer = match count {
        1 => Transfer::One(message),
        _ => {
            let body: Vec<Data> = sections.into_iter().map(Data::from).collect();
            Transfer::Many(encoder.encode_envelope(first, Batch::new(body))?)
        }
    };
    Ok(PreparedTransfer { count, transfer })
}

/// Encodes a message, and checks it against the link's limits.
fn encode(
    encoder: &MessageEncoder,
    record: &Record,
    limits: Limits,
) -> Result<(Message<Data>, Vec<u8>)> {
    let payload = record.event.payload().len();
    if limits.payload_bytes().is_some_and(|limit| payload > limit) {
        return Err(too_large_error("payload", payload, limits.message_bytes));
    }
    let message = encoder.encode_message(record)?;
    let encoded = to_bytes(&message)?;
    if encoded.len() > limits.message_bytes {
        Err(too_large_error("message", encoded.len(), limits.message_bytes))
    } else {
        Ok((message, encoded))
    }
}

fn too_large_error(what: &str, bytes: usize, limit: usize) -> Error {
    Error::permanent(format!(
        "the {what} has {bytes} bytes, but the queue or topic allows {limit} (including \
         {METADATA_BYTES} for metadata)"
    ))
    .with_remedy("send a reference to the data instead, or raise the maximum message size")
    .with_code(codes::SERVICEBUS_SIZE)
}

/// Returns the size of a data section: descriptor, constructor with a length of one or four bytes,
/// and content.
fn section_bytes(encoded: usize) -> usize {
    encoded + if encoded <= usize::from(u8::MAX) { 5 } else { 8 }
}

fn to_bytes<B: SerializableBody>(message: &Message<B>) -> Result<Vec<u8>> {
    serde_amqp::to_vec(&Serializable(message))
        .map_err(|error| Error::permanent("the event can't be encoded as AMQP").with_source(error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::LongKeys;
    use crate::encode::tests::{encoder, record};
    use postrider_encoding::Encoding;
    use proptest::prelude::*;

    const LIMITS: Limits = Limits { message_bytes: 262_144, batch_bytes: 262_144 };

    fn fill_plain(records: &[Record], limits: Limits, most: usize) -> Result<PreparedTransfer> {
        let records: Vec<&Record> = records.iter().collect();
        fill(&encoder(Encoding::Plain, LongKeys::Refuse), &records, limits, most)
    }

    fn size(transfer: &Transfer) -> usize {
        match transfer {
            Transfer::One(message) => to_bytes(message).expect("encodes").len(),
            Transfer::Many(message) => to_bytes(message).expect("encodes").len(),
        }
    }

    fn payload_of(bytes: usize) -> Vec<u8> {
        vec![b'x'; bytes]
    }

    #[test]
    fn limits_are_the_links_own() {
        let limits = |message, batch| {
            let limits = Limits::new(message, batch);
            (limits.message_bytes, limits.batch_bytes, limits.payload_bytes())
        };
        let standard = 262_144;
        assert_eq!(limits(Some(standard), None), (262_144, 262_144, Some(261_632)));
        assert_eq!(limits(Some(1_048_576), None), (1_048_576, 1_048_576, Some(1_048_064)));
        let large = 104_857_600;
        assert_eq!(limits(Some(large), None), (104_857_600, 1_048_576, Some(104_857_088)));
        assert_eq!(limits(Some(large), Some(4_194_304)).1, 4_194_304);
        assert_eq!(limits(Some(standard), Some(4_194_304)).1, 262_144);
        assert_eq!(limits(Some(0), Some(0)), (usize::MAX, 1_048_576, None));
        assert_eq!(limits(None, None), (usize::MAX, 1_048_576, None));
    }

    #[test]
    fn one_event_is_a_message_and_several_are_a_batch() {
        let records: Vec<Record> = (1..=3).map(|n| record(n, "k", payload_of(10))).collect();
        let one = fill_plain(&records[..1], LIMITS, 100).expect("fits");
        assert!(matches!((&one.transfer, one.count), (Transfer::One(_), 1)));
        let alone = fill_plain(&records, LIMITS, 1).expect("fits");
        assert!(matches!((&alone.transfer, alone.count), (Transfer::One(_), 1)));
        let many = fill_plain(&records, LIMITS, 100).expect("fits");
        let Transfer::Many(message) = &many.transfer else { panic!("a batch") };
        assert_eq!((many.count, message.body.len()), (3, 3));
        let expected = encoder(Encoding::Plain, LongKeys::Refuse);
        for (section, record) in message.body.iter().zip(&records) {
            let whole =
                to_bytes(&expected.encode_message(record).expect("encoded")).expect("encodes");
            assert_eq!(&section.0[..], &whole[..]);
        }
        let properties = message.properties.clone().expect("set");
        assert_eq!(properties.group_id.as_deref(), Some("k"));
        assert_eq!((properties.subject, properties.content_type), (None, None));
        assert!(message.application_properties.is_none());
    }

    #[test]
    fn a_batch_ends_before_the_byte_that_would_be_too_many() {
        let records: Vec<Record> = (1..=3).map(|n| record(n, "k", payload_of(1_000))).collect();
        let whole = size(&fill_plain(&records, LIMITS, 100).expect("fits").transfer);
        let at = |batch_bytes| {
            fill_plain(&records, Limits { batch_bytes, ..LIMITS }, 100).expect("fits").count
        };
        assert_eq!((at(whole), at(whole - 1)), (3, 2));
        // A single message is sent without an envelope, so the batch limit does not apply to it.
        assert_eq!(at(1), 1);
    }

    #[test]
    fn an_oversize_event_is_refused_by_itself_with_the_limit() {
        let small = record(1, "k", payload_of(10));
        let large = record(2, "k", payload_of(300 * 1024));
        let error = fill_plain(std::slice::from_ref(&large), LIMITS, 100).err().expect("too large");
        assert_eq!(error.kind(), postrider_core::ErrorKind::Permanent);
        assert!(error.to_string().contains("262144"), "{error}");
        let before = fill_plain(&[small, large], LIMITS, 100).expect("fits");
        assert_eq!(before.count, 1);
        let room = 262_144 - METADATA_BYTES;
        assert!(fill_plain(&[record(2, "k", payload_of(room))], LIMITS, 1).is_ok());
        assert!(fill_plain(&[record(2, "k", payload_of(room + 1))], LIMITS, 1).is_err());
        // With a key of this length, the metadata is larger than `METADATA_BYTES`.
        let wordy = [record(3, &"x".repeat(128), payload_of(5_000))];
        let exact = size(&fill_plain(&wordy, LIMITS, 1).expect("fits").transfer);
        assert!(exact > 5_000 + METADATA_BYTES, "{exact}");
        let at = |message_bytes| Limits { message_bytes, batch_bytes: message_bytes };
        assert!(fill_plain(&wordy, at(exact), 1).is_ok());
        let error = fill_plain(&wordy, at(exact - 1), 1).err().expect("too large");
        assert!(error.to_string().contains(&format!("message has {exact} bytes")), "{error}");
    }

    #[test]
    fn a_batch_has_4500_messages_at_most() {
        let records: Vec<Record> = (1..=4_600).map(|n| record(n, "k", Vec::new())).collect();
        let limits = Limits { message_bytes: usize::MAX, batch_bytes: usize::MAX };
        assert_eq!(fill_plain(&records, limits, usize::MAX).expect("fits").count, 4_500);
        assert_eq!(fill_plain(&records, limits, 7).expect("fits").count, 7);
    }

    proptest! {
        #[test]
        fn what_is_counted_is_what_is_encoded(
            payloads in prop::collection::vec(0usize..400, 1..20),
            key in "[a-zé]{1,60}",
            batch_bytes in 300usize..6_000,
        ) {
            let records: Vec<Record> = payloads
                .iter()
                .zip(1..)
                .map(|(bytes, n)| record(n, &key, payload_of(*bytes)))
                .collect();
            let limits = Limits { batch_bytes, ..LIMITS };
            let got = fill_plain(&records, limits, usize::MAX).expect("each fits");
            if got.count > 1 {
                prop_assert!(size(&got.transfer) <= batch_bytes);
            }
            if got.count < records.len() {
                // One more event would have exceeded the limit.
                let limits = Limits { batch_bytes: usize::MAX, ..LIMITS };
                let more = fill_plain(&records[..got.count + 1], limits, usize::MAX).expect("fits");
                prop_assert!(size(&more.transfer) > batch_bytes);
            }
        }
    }
}
