//! The [codes](postrider_core::Code) of this adapter's errors and notices.

pub(crate) use postrider_core::codes::*;

postrider_core::codes! {
    /// The codes of NATS.
    NATS {
        Connect Problem NATS_JETSTREAM "nats.jetstream" "only JetStream confirms events"
            => "enable JetStream for the server and the account";
        Connect Problem NATS_NO_ACK "nats.no-ack" "no event is ever confirmed"
            or "turn the stream's no_ack off";
        Safety Problem NATS_STORAGE "nats.storage" "confirmed events are lost when the server stops"
            or "use file storage with the default persist_mode, in a new stream";
        Safety Problem NATS_DISCARD "nats.discard"
            "a full stream loses events instead of making the relay wait"
            or "set discard = new on the stream, and discard_new_per_subject = true if it has a \
                limit for each subject";
        Safety Problem NATS_RETENTION "nats.retention"
            "the stream drops the events that no consumer wants"
            or "create durable consumers without an inactive_threshold, or set retention = limits";
        Advice Warning NATS_DUPLICATE_WINDOW "nats.duplicate-window"
            "the stream stores an event twice if a retry comes late"
            or "make duplicate_window longer than the retries and the longest outage";
        Safety Problem NATS_REPLICAS "nats.replicas" "events are lost if one server fails"
            or "set num_replicas 3 on the stream";
        Optional Warning NATS_DOMAIN "nats.domain"
            "events are parked while a stream in another JetStream domain is unreachable"
            or "set `domain` to the JetStream domain of the streams";
        Optional Note NATS_UNCHECKED "nats.unchecked"
            "the sink sends events although it cannot see whether their stream keeps them"
            or "allow the login the subjects of JetStream's API that the sink's page lists";
        Optional Note NATS_PIPELINING "nats.pipelining"
            "a key advances by one event for each round trip"
            => "use NATS 2.12.8 or newer on every server, and set allow_atomic on a stream with \
                replicas";
        Delivery Problem NATS_SIZE "nats.size" "the broker refuses events of this size"
            => "raise the reported limit: the stream's max_msg_size or the server's max_payload, \
                which an account or user may lower";
        Delivery Problem NATS_FULL "nats.full" "events wait until the broker has free space"
            => "raise the stream's max_msgs or max_bytes, or the account's storage; or remove \
                events that were read";
        Delivery Problem NATS_PUBLISH_RIGHT "nats.publish-right"
            "events wait until the permission is granted"
            => "allow the relay's user to publish to the subject, and reload the server";
    }
}
